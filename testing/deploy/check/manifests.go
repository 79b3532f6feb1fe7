package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	apps "k8s.io/api/apps/v1"
	batch "k8s.io/api/batch/v1"
	core "k8s.io/api/core/v1"
	networking "k8s.io/api/networking/v1"
	policy "k8s.io/api/policy/v1"
	"sigs.k8s.io/yaml"
)

// What the chart makes, in Kubernetes' own types.
type manifests struct {
	config   *core.ConfigMap
	pods     *apps.StatefulSet
	budget   *policy.PodDisruptionBudget
	services []*core.Service
	network  *networking.NetworkPolicy
	monitor  *monitoring.ServiceMonitor
	backup   *batch.CronJob
	// What is selected by labels, with who selects it.
	selectors map[string]map[string]string
}

var separator = regexp.MustCompile(`(?m)^---$`)

// Reads manifests as the API server does with strict field validation: a field that does not exist, or is given twice, is an
// error.
func decode(text string) (*manifests, error) {
	all := &manifests{selectors: map[string]map[string]string{}}
	for _, document := range separator.Split(text, -1) {
		var head struct{ APIVersion, Kind string }
		if err := yaml.Unmarshal([]byte(document), &head); err != nil {
			return nil, fmt.Errorf("%w in\n%s", err, document)
		}
		if head.Kind == "" {
			continue
		}
		strict := func(object any) error {
			if err := yaml.UnmarshalStrict([]byte(document), object); err != nil {
				return fmt.Errorf("%s: %w", head.Kind, err)
			}
			return nil
		}
		var err error
		switch head.APIVersion + " " + head.Kind {
		case "v1 ConfigMap":
			all.config = new(core.ConfigMap)
			err = strict(all.config)
		case "v1 Service":
			service := new(core.Service)
			err = strict(service)
			all.services = append(all.services, service)
			all.selectors["Service "+service.Name] = service.Spec.Selector
		case "v1 ServiceAccount":
			err = strict(new(core.ServiceAccount))
		case "apps/v1 StatefulSet":
			all.pods = new(apps.StatefulSet)
			err = strict(all.pods)
			all.selectors["StatefulSet"] = all.pods.Spec.Selector.MatchLabels
		case "batch/v1 CronJob":
			all.backup = new(batch.CronJob)
			err = strict(all.backup)
		case "policy/v1 PodDisruptionBudget":
			all.budget = new(policy.PodDisruptionBudget)
			err = strict(all.budget)
			all.selectors["PodDisruptionBudget"] = all.budget.Spec.Selector.MatchLabels
		case "networking.k8s.io/v1 NetworkPolicy":
			all.network = new(networking.NetworkPolicy)
			err = strict(all.network)
			all.selectors["NetworkPolicy"] = all.network.Spec.PodSelector.MatchLabels
		case "monitoring.coreos.com/v1 ServiceMonitor":
			all.monitor = new(monitoring.ServiceMonitor)
			err = strict(all.monitor)
		default:
			err = fmt.Errorf("%s %s: of no type that is checked here", head.APIVersion, head.Kind)
		}
		if err != nil {
			return nil, err
		}
	}
	if all.config == nil || all.pods == nil || all.budget == nil || len(all.services) == 0 {
		return nil, errors.New("ConfigMap, StatefulSet, PodDisruptionBudget or Service is missing")
	}
	return all, nil
}

// Decodes a cluster file of the ConfigMap, whose first line is a comment.
func (all *manifests) file(name string, into any) error {
	_, text, _ := strings.Cut(all.config.Data[name], "\n")
	return json.Unmarshal([]byte(text), into)
}

// What types do not tell: that names which refer to something do.
func (all *manifests) check() error {
	pod := all.pods.Spec.Template
	container := pod.Spec.Containers[0]
	var wrong []error
	add := func(format string, args ...any) { wrong = append(wrong, fmt.Errorf(format, args...)) }

	for who, selector := range all.selectors {
		if !selects(selector, pod.Labels) {
			add("%s does not select the pods, or everything: %v", who, selector)
		}
	}
	if all.monitor != nil {
		chosen := func(s *core.Service) bool { return selects(all.monitor.Spec.Selector.MatchLabels, s.Labels) }
		named := func(p core.ServicePort) bool { return p.Name == all.monitor.Spec.Endpoints[0].Port }
		if at := slices.IndexFunc(all.services, chosen); at < 0 || !slices.ContainsFunc(all.services[at].Spec.Ports, named) {
			add("ServiceMonitor selects no Service that has its port")
		}
	}
	ports := map[string]bool{}
	for _, port := range container.Ports {
		ports[port.Name] = true
	}
	for _, service := range all.services {
		for _, port := range service.Spec.Ports {
			if !ports[port.TargetPort.StrVal] {
				add("Service %s: pods have no port %q", service.Name, port.TargetPort.StrVal)
			}
		}
	}
	for _, probe := range []*core.Probe{container.StartupProbe, container.LivenessProbe, container.ReadinessProbe} {
		if probe == nil || probe.HTTPGet == nil || !ports[probe.HTTPGet.Port.StrVal] {
			add("a probe is missing or has no port")
		}
	}
	if !slices.ContainsFunc(all.services, func(s *core.Service) bool { return s.Name == all.pods.Spec.ServiceName }) {
		add("there is no Service %q, which gives pods their names", all.pods.Spec.ServiceName)
	}
	wrong = append(wrong, checkPod(pod.Spec, all.pods.Spec.VolumeClaimTemplates))
	if all.backup != nil {
		job := all.backup.Spec.JobTemplate.Spec.Template
		wrong = append(wrong, checkPod(job.Spec, nil))
		for label, value := range all.pods.Spec.Selector.MatchLabels {
			if job.Labels[label] == value {
				add("the backup's pods have the nodes' label %s=%s", label, value)
			}
		}
		if job.Spec.ServiceAccountName == pod.Spec.ServiceAccountName {
			add("the backup has the nodes' service account")
		}
	}
	return errors.Join(wrong...)
}

// Each volume exists once and is mounted, and each variable is set once.
func checkPod(pod core.PodSpec, claims []core.PersistentVolumeClaim) error {
	container := pod.Containers[0]
	var wrong []error
	add := func(format string, args ...any) { wrong = append(wrong, fmt.Errorf(format, args...)) }

	volumes := map[string]bool{}
	for _, volume := range pod.Volumes {
		if _, there := volumes[volume.Name]; there {
			add("two volumes are called %q", volume.Name)
		}
		volumes[volume.Name] = false
	}
	for _, claim := range claims {
		volumes[claim.Name] = false
	}
	for _, mount := range container.VolumeMounts {
		if _, there := volumes[mount.Name]; !there {
			add("there is no volume %q", mount.Name)
		}
		volumes[mount.Name] = true
	}
	for _, name := range slices.Sorted(maps.Keys(volumes)) {
		if !volumes[name] {
			add("the volume %q is mounted nowhere", name)
		}
	}
	variables := map[string]bool{}
	for _, variable := range container.Env {
		if variables[variable.Name] {
			add("%s is set twice", variable.Name)
		}
		variables[variable.Name] = true
	}
	return errors.Join(wrong...)
}

// Whether labels have all that a selector names, which has to be something.
func selects(selector, labels map[string]string) bool {
	for label, value := range selector {
		if labels[label] != value {
			return false
		}
	}
	return len(selector) > 0
}
