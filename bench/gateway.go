package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

var gatewayPaths = map[string]string{
	etcdserverpb.KV_Range_FullMethodName:                 "kv/range",
	etcdserverpb.KV_Put_FullMethodName:                   "kv/put",
	etcdserverpb.KV_DeleteRange_FullMethodName:           "kv/deleterange",
	etcdserverpb.KV_Txn_FullMethodName:                   "kv/txn",
	etcdserverpb.KV_Compact_FullMethodName:               "kv/compaction",
	etcdserverpb.Watch_Watch_FullMethodName:              "watch",
	etcdserverpb.Lease_LeaseRevoke_FullMethodName:        "lease/revoke",
	etcdserverpb.Lease_LeaseTimeToLive_FullMethodName:    "lease/timetolive",
	etcdserverpb.Lease_LeaseLeases_FullMethodName:        "lease/leases",
	etcdserverpb.Maintenance_Snapshot_FullMethodName:     "maintenance/snapshot",
	etcdserverpb.Maintenance_HashKV_FullMethodName:       "maintenance/hashkv",
	etcdserverpb.Maintenance_Defragment_FullMethodName:   "maintenance/defragment",
	etcdserverpb.Auth_UserAdd_FullMethodName:             "auth/user/add",
	etcdserverpb.Auth_RoleGrantPermission_FullMethodName: "auth/role/grant",
}

// A gateway sends the calls of the gRPC stubs to a node's JSON gateway, so one operation serves for both protocols.
type gateway struct {
	url    string
	client *http.Client
}

func (c *cluster) connectToGateway() gateway {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: writers, DisableCompression: true}}
	c.onClose(client.CloseIdleConnections)
	return gateway{c.urls[0], client}
}

func (g gateway) Invoke(ctx context.Context, method string, request, response any, _ ...grpc.CallOption) error {
	body, err := g.post(ctx, method, request)
	if err != nil {
		return err
	}
	defer body.Close()

	text, err := io.ReadAll(body)
	if err != nil {
		return err
	}
	return protojson.Unmarshal(text, response.(proto.Message))
}

func (g gateway) NewStream(ctx context.Context, _ *grpc.StreamDesc, method string, _ ...grpc.CallOption) (grpc.ClientStream, error) {
	return &gatewayStream{gateway: g, ctx: ctx, method: method}, nil
}

// post returns the body of a successful response.
func (g gateway) post(ctx context.Context, method string, request any) (io.ReadCloser, error) {
	path, known := gatewayPaths[method]
	if !known {
		return nil, fmt.Errorf("%s is missing from gatewayPaths", method)
	}
	text, err := protojson.Marshal(request.(proto.Message))
	if err != nil {
		return nil, err
	}
	post, err := http.NewRequestWithContext(ctx, http.MethodPost, g.url+"/v3/"+path, bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	outgoing, _ := metadata.FromOutgoingContext(ctx)
	post.Header["Authorization"] = outgoing.Get(rpctypes.TokenFieldNameGRPC)

	response, err := g.client.Do(post)
	if err != nil {
		return nil, err
	}
	if response.StatusCode != http.StatusOK {
		defer response.Body.Close()
		reason, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("/v3/%s returned %s: %s", path, response.Status, reason)
	}
	return response.Body, nil
}

// A gatewayStream carries one request, because etcd stops reading a request's body once it responds. It ends with ctx.
type gatewayStream struct {
	gateway
	ctx    context.Context
	method string
	lines  *bufio.Reader
}

func (s *gatewayStream) SendMsg(request any) error {
	if s.lines != nil {
		return errors.New("a stream through the gateway carries only one request")
	}
	body, err := s.post(s.ctx, s.method, request)
	if err != nil {
		return err
	}
	s.lines = bufio.NewReaderSize(body, 64<<10)
	return nil
}

func (s *gatewayStream) RecvMsg(response any) error {
	line, err := s.lines.ReadBytes('\n')
	if len(line) == 0 || err != nil && err != io.EOF {
		return err
	}
	// Parsing the envelope would triple the client's time for a large response.
	result, isResult := bytes.CutPrefix(bytes.TrimSpace(line), []byte(`{"result":`))
	if !isResult {
		return fmt.Errorf("the gateway sent %.200s", line)
	}
	return protojson.Unmarshal(bytes.TrimSuffix(result, []byte("}")), response.(proto.Message))
}

func (s *gatewayStream) Context() context.Context   { return s.ctx }
func (*gatewayStream) CloseSend() error             { return nil }
func (*gatewayStream) Header() (metadata.MD, error) { return nil, nil }
func (*gatewayStream) Trailer() metadata.MD         { return nil }
