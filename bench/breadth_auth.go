package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

const (
	rolesOfUser = 200
	// The name and the password of the user, and the name of the role that gets many grants.
	reader = "reader"
)

func grantRead(ctx context.Context, auth etcdserverpb.AuthClient, role string, index int) error {
	permission := &authpb.Permission{PermType: authpb.READ, Key: []byte(key(index)), RangeEnd: []byte(key(index) + "0")}
	_, err := auth.RoleGrantPermission(ctx, &etcdserverpb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission})
	return err
}

// loadRoles gives a user one role for each key, and enables authentication.
func loadRoles(s *stage) error {
	if err := s.store(s.sized(rolesOfUser), breadthValueBytes); err != nil {
		return err
	}
	if _, err := s.client.UserAdd(s.ctx, reader, reader); err != nil {
		return err
	}
	auth := etcdserverpb.NewAuthClient(s.client.ActiveConnection())
	err := s.concurrently(s.keys(), func(ctx context.Context, i int) error {
		role := fmt.Sprint("role-", i)
		_, addErr := s.client.RoleAdd(ctx, role)
		_, grantErr := s.client.UserGrantRole(ctx, reader, role)
		return errors.Join(addErr, grantErr, grantRead(ctx, auth, role, i))
	})
	_, userErr := s.client.UserAddWithOptions(s.ctx, "root", "", &clientv3.UserAddOptions{NoPassword: true})
	_, roleErr := s.client.UserGrantRole(s.ctx, "root", "root")
	_, enableErr := s.client.AuthEnable(s.ctx)
	return errors.Join(err, userErr, roleErr, enableErr)
}

// getWithRoles reads every key in turn, so the permission is in each of the roles equally often.
func getWithRoles(s *stage) error {
	login, err := s.client.Authenticate(s.ctx, reader, reader)
	if err != nil {
		return err
	}
	ctx := metadata.AppendToOutgoingContext(s.ctx, rpctypes.TokenFieldNameGRPC, login.Token)
	if _, err := s.kv.Get(ctx, key(s.keys())); err == nil {
		return errors.New("the user can read a key that no role permits")
	}
	return s.measureReads(max(tinyRepeats, scaled(10*rolesOfUser)), func(i int) error {
		response, err := s.kv.Get(ctx, key(i%s.keys()))
		if err != nil {
			return err
		}
		return s.data.verify(response.Kvs, i%s.keys(), 1)
	})
}

func grantPermissions(s *stage) error {
	if _, err := s.client.RoleAdd(s.ctx, reader); err != nil {
		return err
	}
	auth := etcdserverpb.NewAuthClient(s.connection)
	grant := func(ctx context.Context, i int) error { return grantRead(ctx, auth, reader, i) }
	err := s.measureOnce(writeWindow, func() error { return s.concurrently(s.size, grant) })
	role, getErr := s.client.RoleGet(s.ctx, reader)
	if err := cmp.Or(err, getErr); err != nil {
		return err
	}
	return expectCount("permissions", len(role.Perm), s.size)
}

// addUsers gives the users no passwords, because hashing those would be most of the cost.
func addUsers(s *stage) error {
	auth := etcdserverpb.NewAuthClient(s.connection)
	name := func(index int) string { return fmt.Sprint("user-", index) }
	add := func(ctx context.Context, i int) error {
		_, err := auth.UserAdd(ctx, &etcdserverpb.AuthUserAddRequest{Name: name(i), Options: &authpb.UserAddOptions{NoPassword: true}})
		return err
	}
	err := s.measureOnce(writeWindow, func() error { return s.concurrently(s.size, add) })
	list, listErr := s.client.UserList(s.ctx)
	if err := cmp.Or(err, listErr); err != nil {
		return err
	}
	return expectCount("users", len(list.Users), s.size)
}
