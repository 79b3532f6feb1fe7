package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"

	core "k8s.io/api/core/v1"
)

// A new release elects by the voters, and an upgrade neither changes the cluster file nor restarts the pods.
func (at places) elections() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	made := map[string]*manifests{}
	for name, release := range map[string]struct {
		args []string
		want string
	}{
		"new":    {nil, "voters"},
		"bucket": {[]string{"--set", "config.replication.elections=bucket"}, "bucket"},
		// Without a cluster to look into, this is the file that charts before 0.4.0 made.
		"earlier": {[]string{"--is-upgrade"}, ""},
	} {
		if made[name], err = at.decoded(values, release.args...); err != nil {
			return err
		}
		var file struct{ Replication struct{ Elections string } }
		if err := made[name].file("cluster.jsonc", &file); err != nil {
			return err
		}
		if file.Replication.Elections != release.want {
			return fmt.Errorf("the %s release has elections %q, not %q", name, file.Replication.Elections, release.want)
		}
	}
	for _, name := range []string{"new", "earlier"} {
		upgraded, err := at.upgraded(values, made[name].config)
		if err != nil {
			return err
		}
		if upgraded.checksum() != made[name].checksum() {
			return fmt.Errorf("an upgrade of the %s release changes its cluster file to\n%s", name, upgraded.config.Data["cluster.jsonc"])
		}
	}
	return nil
}

// The manifests of an upgrade, against a mock of an API server that has the installed ConfigMap.
func (at places) upgraded(values map[string]any, installed *core.ConfigMap) (*manifests, error) {
	type object = map[string]any
	group := func(name string) object {
		return object{"name": name, "versions": []object{{"groupVersion": name + "/v1", "version": "v1"}}}
	}
	resources := func(kinds ...string) object {
		var list []object
		for _, kind := range kinds {
			list = append(list, object{"name": strings.ToLower(kind) + "s", "kind": kind, "namespaced": true})
		}
		return object{"kind": "APIResourceList", "resources": list}
	}
	responses := object{
		"/version":        object{"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
		"/api":            object{"kind": "APIVersions", "versions": []string{"v1"}},
		"/apis":           object{"kind": "APIGroupList", "groups": []object{group("apps"), group("policy")}},
		"/api/v1":         resources("ConfigMap", "Service", "ServiceAccount"),
		"/apis/apps/v1":   resources("StatefulSet"),
		"/apis/policy/v1": resources("PodDisruptionBudget"),

		"/api/v1/namespaces/default/configmaps/netsy": installed,
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, found := responses[r.URL.Path]
		if !found {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(response)
	}))
	defer server.Close()
	// Never the user's own cluster or credentials.
	kubeconfig := filepath.Join(at.work, "kubeconfig")
	text := fmt.Sprintf(`{"apiVersion": "v1", "kind": "Config", "current-context": "mock",
		"clusters": [{"name": "mock", "cluster": {"server": %q}}],
		"contexts": [{"name": "mock", "context": {"cluster": "mock"}}]}`, server.URL)
	if err := os.WriteFile(kubeconfig, []byte(text), 0o600); err != nil {
		return nil, err
	}
	return at.decoded(values, "--is-upgrade", "--dry-run=server", "--disable-openapi-validation",
		"--kubeconfig", kubeconfig, "--kube-apiserver", server.URL)
}
