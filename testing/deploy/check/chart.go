package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"sigs.k8s.io/yaml"
)

// What the chart must not take, and words of the reason.
var refused = []struct{ set, why string }{
	{"replica=3", "'replica'"},
	{"replicas=0", "minimum"},
	{"config.storage.bucket=b", "'bucket'"},
	{"config.storage.provider=file", "/config/storage/provider"},
	{"config.drain_timeout=30", "/config/drain_timeout"},
	{"config.drain_timeout=null", "'drain_timeout'"},
	{"config.cluster_id=Prod", "pattern"},
	{"config.cluster_id=", "config.cluster_id is empty"},
	{"config.storage.bucket_name=", "config.storage.bucket_name is empty"},
	{"config.storage.encryption_keys={netsy.key}", "/config/storage/encryption_keys/0"},
	{"config.storage.encryption_keys={file:/etc/netsy/keys/netsy.key}", "set encryption.keySecret"},
	{"encryption.keySecret=netsy-keys", "has no effect alone"},
	{"backup.storage.bucket=b", "'bucket'"},
	{"backup.storage.provider=file", "/backup/storage/provider"},
	{"backup.storage.key_prefix=prod", "backup.storage.bucket_name is empty"},
	{"backup.storage.bucket_name=my-netsy-bucket", "the cluster's own location"},
	{"backup.retention=0d", "/backup/retention"},
	{"backup.staleAfter=soon", "/backup/staleAfter"},
	{"backup.storage.bucket_name=b,backup.extraVolumes[0].name=a,extraVolumeMounts[0].name=k,config.storage.encryption_keys={file:/k}",
		"no volume of the backup job"},
	{"backup.storage.bucket_name=b,backup.serviceAccount.name=a,backup.serviceAccount.annotations.a=b", "has no effect with"},
	{"advertisePeer=name", "/advertisePeer"},
	{"listPeers=off", "/listPeers"},
	{"tls.source=none", "/tls/source"},
	{"tls.source=secret", "tls.secret.name is empty"},
	{"tls.certManager.issuer.name=", "tls.certManager.issuer.name is empty"},
	{"env[0].name=NETSY_NODE_ID", "/env/0/name"},
	{"persistence.size=20", "/persistence/size"},
	{"networkPolicy.clients=all", "/networkPolicy/clients"},
	{"replicas=7", "only 5 nodes vote"},
	{"config.replication.quorum=1,replicas=5", "only 3 nodes vote"},
	{"fullnameOverride=a-name-that-is-as-long-as-this-one", "is not a valid node ID"},
	{"fullnameOverride=a--b", "is not a valid node ID"},
	{"fullnameOverride=1a", "is not a valid node ID"},
}

func (at places) chart() string { return filepath.Join(at.deploy, "helm/netsy") }

func (at places) set(name string) string {
	return filepath.Join(at.deploy, "../testing/deploy/check/values", name+".yaml")
}

func chartChecks(at places) ([]check, error) {
	files, err := filepath.Glob(at.set("*"))
	if err != nil || len(files) == 0 {
		return nil, fmt.Errorf("no files %s: %v", at.set("*"), err)
	}
	var checks []check
	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".yaml")
		checks = append(checks, check{"chart::values::" + name, func() error { return at.checkSet(file) }})
	}
	for _, bad := range refused {
		checks = append(checks, check{"chart::refuses::" + bad.set, func() error {
			values, err := readValues(at.set("default"))
			if err != nil {
				return err
			}
			if _, err = at.render(values, "--set", bad.set); err == nil {
				return errors.New("was taken")
			}
			if !strings.Contains(err.Error(), bad.why) {
				return fmt.Errorf("was refused, but not for %q: %w", bad.why, err)
			}
			return nil
		}})
	}
	return append(checks,
		check{"chart::every_key_of_the_cluster_file", at.everyKey},
		check{"chart::every_value_does_something", func() error { return at.everyValue(files) }},
		check{"chart::a_machine_can_be_drained", at.drained},
		check{"chart::peers_are_dialed_by_ip_unless_dns_is_chosen", at.peerURL},
		check{"chart::the_peer_list_names_every_pod", at.peerList},
		check{"chart::pods_find_each_other_before_they_are_ready", at.reachableBeforeReady},
		check{"chart::the_backup_job_is_optional_and_restarts_no_node", at.backupIsOptional},
		check{"chart::the_backup_inherits_the_endpoint_only_in_the_same_store", at.backupLocation},
		check{"chart::the_backup_job_has_its_own_volumes_or_else_the_nodes", at.backupVolumes},
		check{"chart::the_backup_job_fails_on_an_abandoned_bucket", at.backupOfAbandonedBucket},
	), nil
}

// What the chart makes of a set of values.
func (at places) manifests(file string) (*manifests, error) {
	values, err := readValues(file)
	if err != nil {
		return nil, err
	}
	return at.decoded(values)
}

// What the chart makes of values and further Helm arguments.
func (at places) decoded(values map[string]any, args ...string) (*manifests, error) {
	text, err := at.render(values, args...)
	if err != nil {
		return nil, err
	}
	return decode(text)
}

// One set of values: lint, types, references, and the cluster file.
func (at places) checkSet(file string) error {
	values, err := readValues(file)
	if err != nil {
		return err
	}
	if err := at.lint(values); err != nil {
		return err
	}
	manifests, err := at.manifests(file)
	if err != nil {
		return err
	}
	if err := manifests.check(); err != nil {
		return err
	}
	for _, text := range manifests.config.Data {
		if _, err := at.checkConfig(text); err != nil {
			return err
		}
	}
	return nil
}

// What `netsy config check` says of a rendered cluster file.
func (at places) checkConfig(text string) (string, error) {
	path := filepath.Join(at.work, "cluster.jsonc")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		return "", err
	}
	return output(at.netsy, "config", "check", "--config", path)
}

// The schema knows all that netsy does: with every key set there is none left that has its default.
func (at places) everyKey() error {
	manifests, err := at.manifests(at.set("all"))
	if err != nil {
		return err
	}
	keys, err := at.checkConfig(manifests.config.Data["cluster.jsonc"])
	if err != nil {
		return err
	}
	for line := range strings.Lines(keys) {
		if !strings.HasSuffix(strings.TrimSpace(line), "(file)") {
			return fmt.Errorf("not in values/all.yaml, and perhaps not in values.schema.json: %s", line)
		}
	}
	return nil
}

// Each value of values.yaml is changed by one of the sets, and makes a difference there.
func (at places) everyValue(files []string) error {
	defaults, err := readValues(filepath.Join(at.chart(), "values.yaml"))
	if err != nil {
		return err
	}
	shown := map[string]bool{}
	for _, file := range files {
		values, err := readValues(file)
		if err != nil {
			return err
		}
		whole, err := at.render(values)
		if err != nil {
			return err
		}
		for _, path := range leaves(defaults, nil) {
			name := strings.Join(path, ".")
			value, given := lookup(values, path)
			normal, _ := lookup(defaults, path)
			if shown[name] || !given || reflect.DeepEqual(value, normal) {
				continue
			}
			// What has to be set is refused without it: a difference, too.
			other, err := at.render(remove(values, path))
			shown[name] = err != nil || other != whole
		}
	}
	var idle []string
	for _, path := range leaves(defaults, nil) {
		if name := strings.Join(path, "."); !shown[name] {
			idle = append(idle, name)
		}
	}
	if len(idle) > 0 {
		return fmt.Errorf("no set of values shows that these do anything: %s", strings.Join(idle, ", "))
	}
	return nil
}

// Where there are no more machines than the pods want, those of one may all be evicted: none has a place elsewhere.
func (at places) drained() error {
	budgets := map[string]bool{}
	for replicas := 1; replicas <= 5; replicas++ {
		values, err := readValues(at.set("default"))
		if err != nil {
			return err
		}
		values["replicas"] = replicas
		text, err := at.render(values)
		if err != nil {
			return err
		}
		made, err := decode(text)
		if err != nil {
			return err
		}
		machines := int(*made.pods.Spec.Template.Spec.TopologySpreadConstraints[0].MinDomains)
		together := (replicas + machines - 1) / machines
		// As Kubernetes' disruption controller does.
		allowed, err := intstr.GetScaledValueFromIntOrPercent(made.budget.Spec.MaxUnavailable, replicas, true)
		if err != nil {
			return err
		}
		if allowed != together {
			return fmt.Errorf("of %d pods %d are on one of %d machines, and %d may be evicted", replicas, together, machines, allowed)
		}
		budgets[made.budget.Spec.MaxUnavailable.String()] = true
	}
	if len(budgets) != 1 {
		return fmt.Errorf("`kubectl scale` would leave a budget that does not fit: it depends on replicas: %v", budgets)
	}
	return nil
}

// The peer URL for each setting of advertisePeer. It is null after `helm upgrade --reuse-values` from a chart that lacked it.
func (at places) peerURL() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	for setting, want := range map[string]string{
		"ip":   "https://$(PEER_POD_IP):2380",
		"null": "https://$(PEER_POD_IP):2380",
		"dns":  "https://$(NETSY_NODE_ID).netsy-peer.default.svc.cluster.local:2380",
	} {
		text, err := at.render(values, "--set", "advertisePeer="+setting)
		if err != nil {
			return err
		}
		made, err := decode(text)
		if err != nil {
			return err
		}
		if !slices.Contains(made.pods.Spec.Template.Spec.Containers[0].Env, core.EnvVar{Name: "NETSY_ADVERTISE_PEER", Value: want}) {
			return fmt.Errorf("advertisePeer=%s: NETSY_ADVERTISE_PEER is not %s", setting, want)
		}
	}
	return nil
}

// NETSY_PEERS for each setting that affects it. listPeers is null after `helm upgrade --reuse-values` from a chart that lacked it.
func (at places) peerList() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	list := func(name, domain string, replicas int) []string {
		var urls []string
		for number := range replicas {
			urls = append(urls, fmt.Sprintf("https://%s-%d.%s-peer.default.svc.%s:2380", name, number, name, domain))
		}
		return []string{strings.Join(urls, ",")}
	}
	for setting, want := range map[string][]string{
		"replicas=1":                    nil,
		"replicas=2":                    list("netsy", "cluster.local", 2),
		"replicas=5":                    list("netsy", "cluster.local", 5),
		"listPeers=false":               nil,
		"listPeers=null":                list("netsy", "cluster.local", 3),
		"advertisePeer=dns":             list("netsy", "cluster.local", 3),
		"fullnameOverride=etcd":         list("etcd", "cluster.local", 3),
		"clusterDomain=k8s.example.org": list("netsy", "k8s.example.org", 3),

		"env[0].name=AWS_REGION,env[0].value=eu-central-1":    list("netsy", "cluster.local", 3),
		"env[0].name=NETSY_PEERS,env[0].value=https://a:2380": {"https://a:2380"},
	} {
		text, err := at.render(values, "--set", setting)
		if err != nil {
			return err
		}
		made, err := decode(text)
		if err != nil {
			return err
		}
		var found []string
		for _, variable := range made.pods.Spec.Template.Spec.Containers[0].Env {
			if variable.Name == "NETSY_PEERS" {
				found = append(found, variable.Value)
			}
		}
		if !slices.Equal(found, want) {
			return fmt.Errorf("%s: NETSY_PEERS is %q, not %q", setting, found, want)
		}
	}
	return nil
}

// No pod of a new cluster is ready before a majority is connected, so nothing on the way there may wait for readiness.
func (at places) reachableBeforeReady() error {
	made, err := at.manifests(at.set("all"))
	if err != nil {
		return err
	}
	if made.pods.Spec.PodManagementPolicy != apps.ParallelPodManagement {
		return errors.New("the second pod starts only once the first is ready")
	}
	if !slices.ContainsFunc(made.services, func(s *core.Service) bool {
		return s.Name == made.pods.Spec.ServiceName && s.Spec.ClusterIP == core.ClusterIPNone && s.Spec.PublishNotReadyAddresses
	}) {
		return errors.New("no headless Service publishes the names of pods that are not ready")
	}
	if made.network == nil || slices.Contains(made.network.Spec.PolicyTypes, networking.PolicyTypeEgress) {
		return errors.New("the NetworkPolicy is missing, or restricts egress, which DNS lookups need")
	}
	return nil
}

func readValues(file string) (map[string]any, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	values := map[string]any{}
	if err := yaml.UnmarshalStrict(text, &values); err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return values, nil
}

// The paths of all values that are no maps, or empty ones.
func leaves(values map[string]any, above []string) [][]string {
	var found [][]string
	for _, key := range slices.Sorted(maps.Keys(values)) {
		path := append(slices.Clone(above), key)
		if inner, ok := values[key].(map[string]any); ok && len(inner) > 0 {
			found = append(found, leaves(inner, path)...)
		} else {
			found = append(found, path)
		}
	}
	return found
}

func lookup(values map[string]any, path []string) (any, bool) {
	value, found := values[path[0]]
	if inner, ok := value.(map[string]any); ok && len(path) > 1 {
		return lookup(inner, path[1:])
	}
	return value, found && len(path) == 1
}

// A copy without the value at the path.
func remove(values map[string]any, path []string) map[string]any {
	rest := maps.Clone(values)
	if inner, ok := rest[path[0]].(map[string]any); ok && len(path) > 1 {
		rest[path[0]] = remove(inner, path[1:])
	} else {
		delete(rest, path[0])
	}
	return rest
}
