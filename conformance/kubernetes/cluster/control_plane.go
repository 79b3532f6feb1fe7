package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/restmapper"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/clientcmd/api"
	"k8s.io/client-go/util/keyutil"
	"sigs.k8s.io/yaml"
)

const (
	apiServer = "127.78.0.10"
	token     = "a-token-of-this-run"
	// Short, so that events expire and revisions are compacted many times in a run.
	eventTTL           = 20 * time.Second
	compactionInterval = 20 * time.Second
)

// A kube-apiserver and a kube-controller-manager.
type controlPlane struct {
	config     *rest.Config
	client     dynamic.Interface
	discovery  *discovery.DiscoveryClient
	apiserver  *process
	controller *process
}

func (at places) startControlPlane(ctx context.Context, c *cluster, died func(error)) (*controlPlane, error) {
	path := func(name string) string { return filepath.Join(at.work, name) }
	key, err := keyutil.MakeEllipticPrivateKeyPEM()
	if err != nil {
		return nil, err
	}
	if err := keyutil.WriteKey(path("service-accounts.key"), key); err != nil {
		return nil, err
	}
	if err := os.WriteFile(path("tokens.csv"), []byte(token+",admin,admin,system:masters\n"), 0o600); err != nil {
		return nil, err
	}
	var urls []string
	for _, n := range c.Nodes {
		urls = append(urls, n.URL)
	}
	k := &controlPlane{}
	k.apiserver = &process{name: "kube-apiserver", died: died, log: path("kube-apiserver.log"), args: []string{
		filepath.Join(at.kubernetes, "kube-apiserver"),
		"--etcd-servers=" + strings.Join(urls, ","), "--etcd-cafile=" + c.TLS.CA,
		"--etcd-certfile=" + c.TLS.Cert, "--etcd-keyfile=" + c.TLS.Key,
		"--etcd-compaction-interval=" + compactionInterval.String(), "--event-ttl=" + eventTTL.String(),
		"--bind-address=" + apiServer, "--advertise-address=" + apiServer, "--cert-dir=" + path("apiserver"),
		// Its own address is a loopback one, which no Endpoints may have.
		"--endpoint-reconciler-type=none",
		"--service-cluster-ip-range=10.96.0.0/16", "--authorization-mode=RBAC", "--token-auth-file=" + path("tokens.csv"),
		"--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file=" + path("service-accounts.key"),
		"--service-account-signing-key-file=" + path("service-accounts.key"),
	}}
	if err := k.apiserver.start(); err != nil {
		return nil, err
	}
	// It signs its certificate itself.
	certificate := path("apiserver/apiserver.crt")
	if err := until(ctx, startWithin, "kube-apiserver has no certificate", func() error {
		_, err := os.Stat(certificate)
		return err
	}); err != nil {
		return nil, err
	}
	kubeconfig := api.NewConfig()
	kubeconfig.Clusters["netsy"] = &api.Cluster{Server: "https://" + apiServer + ":6443", CertificateAuthority: certificate}
	kubeconfig.AuthInfos["admin"] = &api.AuthInfo{Token: token}
	kubeconfig.Contexts["netsy"] = &api.Context{Cluster: "netsy", AuthInfo: "admin"}
	kubeconfig.CurrentContext = "netsy"
	if err := clientcmd.WriteToFile(*kubeconfig, path("kubeconfig")); err != nil {
		return nil, err
	}
	if k.config, err = clientcmd.BuildConfigFromFlags("", path("kubeconfig")); err != nil {
		return nil, err
	}
	// No limit of the client's own.
	k.config.QPS = -1
	if k.client, err = dynamic.NewForConfig(k.config); err != nil {
		return nil, err
	}
	if k.discovery, err = discovery.NewDiscoveryClientForConfig(k.config); err != nil {
		return nil, err
	}
	if err := until(ctx, 3*time.Minute, "kube-apiserver is not ready", func() error {
		_, err := k.get(ctx, "/readyz")
		return err
	}); err != nil {
		return nil, err
	}
	k.controller = &process{name: "kube-controller-manager", died: died, log: path("kube-controller-manager.log"), args: []string{
		filepath.Join(at.kubernetes, "kube-controller-manager"),
		"--kubeconfig=" + path("kubeconfig"), "--bind-address=" + apiServer, "--cert-dir=" + path("controller-manager"),
		"--use-service-account-credentials", "--service-account-private-key-file=" + path("service-accounts.key"),
		"--root-ca-file=" + certificate, "--kube-api-qps=200", "--kube-api-burst=400",
		// Namespaces are finished, and orphans found, as fast as a short run needs it.
		"--concurrent-namespace-syncs=10",
	}}
	return k, k.controller.start()
}

// The answer to a plain request.
func (k *controlPlane) get(ctx context.Context, path string) ([]byte, error) {
	return k.discovery.RESTClient().Get().AbsPath(path).DoRaw(ctx)
}

// Applies manifests as `kubectl apply --server-side` does, with fields that do not exist refused; says how many there were.
func (k *controlPlane) apply(ctx context.Context, manifests []byte, dryRun ...string) (int, error) {
	groups, err := restmapper.GetAPIGroupResources(k.discovery)
	if err != nil {
		return 0, err
	}
	mapper := restmapper.NewDiscoveryRESTMapper(groups)
	count := 0
	for text := range strings.SplitSeq("\n"+string(manifests), "\n---\n") {
		object := &unstructured.Unstructured{}
		if err := yaml.Unmarshal([]byte(text), &object.Object); err != nil {
			return count, err
		}
		if len(object.Object) == 0 {
			continue
		}
		kind := object.GroupVersionKind()
		mapping, err := mapper.RESTMapping(kind.GroupKind(), kind.Version)
		if err != nil {
			return count, err
		}
		var to dynamic.ResourceInterface = k.client.Resource(mapping.Resource)
		if mapping.Scope.Name() == meta.RESTScopeNameNamespace {
			if object.GetNamespace() == "" {
				object.SetNamespace("default")
			}
			to = k.client.Resource(mapping.Resource).Namespace(object.GetNamespace())
		}
		body, err := json.Marshal(object)
		if err != nil {
			return count, err
		}
		_, err = to.Patch(ctx, object.GetName(), types.ApplyPatchType, body,
			metav1.PatchOptions{DryRun: dryRun, FieldManager: "netsy", FieldValidation: metav1.FieldValidationStrict})
		if err != nil {
			return count, fmt.Errorf("%s %s: %w", kind.Kind, object.GetName(), err)
		}
		count++
	}
	return count, nil
}
