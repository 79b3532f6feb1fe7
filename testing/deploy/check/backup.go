package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"time"

	core "k8s.io/api/core/v1"
)

func (at places) backupIsOptional() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	const enable = "backup.storage.bucket_name=my-backups"
	var made []*manifests
	// The nulls stand for `helm upgrade --reuse-values` from a chart that lacked these values.
	for _, setting := range []string{"replicas=3", "backup=null", enable,
		enable + ",backup.schedule=null,backup.retention=null,backup.staleAfter=null,backup.deadlineSeconds=null,backup.serviceAccount=null"} {
		one, err := at.decoded(values, "--set", setting)
		if err != nil {
			return err
		}
		made = append(made, one)
	}
	plain, earlier, enabled, enabledLater := made[0], made[1], made[2], made[3]
	switch {
	case plain.backup != nil || earlier.backup != nil || enabled.backup == nil:
		return errors.New("backup.storage alone does not decide whether there is a job")
	case !reflect.DeepEqual(plain.pods, enabled.pods):
		return errors.New("the job changes the StatefulSet")
	case !reflect.DeepEqual(enabled.backup, enabledLater.backup):
		return errors.New("the defaults in backup.yaml differ from those in values.yaml")
	}
	return nil
}

func (at places) backupLocation() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	const both = "config.storage.endpoint=https://a,config.storage.region=r,config.storage.key_prefix=p,backup.storage.bucket_name=b"
	for setting, want := range map[string]map[string]string{
		"backup.storage.key_prefix=q":       {"provider": "s3", "endpoint": "https://a", "region": "r", "key_prefix": "q"},
		"backup.storage.region=s":           {"provider": "s3", "endpoint": "https://a", "region": "s"},
		"backup.storage.endpoint=https://b": {"provider": "s3", "endpoint": "https://b"},
		"backup.storage.provider=gcs":       {"provider": "gcs"},
	} {
		made, err := at.decoded(values, "--set", both+","+setting)
		if err != nil {
			return err
		}
		var file struct{ Storage map[string]string }
		if err := made.file("backup.jsonc", &file); err != nil {
			return err
		}
		if want["bucket_name"] = "b"; !maps.Equal(file.Storage, want) {
			return fmt.Errorf("%s: the backup goes to %v, not %v", setting, file.Storage, want)
		}
	}
	return nil
}

func (at places) backupVolumes() error {
	values, err := readValues(at.set("default"))
	if err != nil {
		return err
	}
	const nodes = `backup.storage.bucket_name="b",extraVolumes=[{"name":"x-nodes"}],extraVolumeMounts=[{"name":"x-nodes"}]`
	for setting, want := range map[string][]string{
		`replicas=3`:             {"x-nodes", "x-nodes"},
		`backup.extraVolumes=[]`: nil,
		`backup.extraVolumes=[{"name":"x-job"}],backup.extraVolumeMounts=[{"name":"x-job"}]`: {"x-job", "x-job"},
	} {
		made, err := at.decoded(values, "--set-json", nodes+","+setting)
		if err != nil {
			return err
		}
		if got := extraVolumes(made.backup.Spec.JobTemplate.Spec.Template.Spec); !slices.Equal(got, want) {
			return fmt.Errorf("%s: the job has the volumes and mounts %v, not %v", setting, got, want)
		}
		if got := extraVolumes(made.pods.Spec.Template.Spec); !slices.Equal(got, []string{"x-nodes", "x-nodes"}) {
			return fmt.Errorf("%s: the nodes have the volumes and mounts %v", setting, got)
		}
	}
	return nil
}

// The names that begin with "x-", of a pod's volumes and then of its mounts.
func extraVolumes(pod core.PodSpec) []string {
	var names []string
	for _, volume := range pod.Volumes {
		names = append(names, volume.Name)
	}
	for _, mount := range pod.Containers[0].VolumeMounts {
		names = append(names, mount.Name)
	}
	return slices.DeleteFunc(names, func(name string) bool { return !strings.HasPrefix(name, "x-") })
}

// After a graceful stop, the job fails once backup.staleAfter has passed, unless that is empty.
func (at places) backupOfAbandonedBucket() error {
	file := at.set("encryption")
	pods, err := at.newPods(file)
	if err != nil {
		return err
	}
	node := pods[0]
	if err := node.start(); err != nil {
		return err
	}
	if err := errors.Join(node.awaitReady(), node.responds(`"revision":"2"`, "put", `"key":"YQ=="`), node.stop(syscall.SIGTERM)); err != nil {
		return err
	}

	values, err := readValues(file)
	if err != nil {
		return err
	}
	run := func(staleAfter string) error {
		made, err := at.decoded(values, "--set", "backup.staleAfter="+staleAfter)
		if err != nil {
			return err
		}
		// The node has the job's files.
		_, err = node.exec(made.backup.Spec.JobTemplate.Spec.Template.Spec.Containers[0].Args)
		return err
	}
	for begun := time.Now(); err == nil; err = run("1s") {
		if time.Since(begun) > time.Minute {
			return errors.New("the job still succeeds a minute after the node stopped")
		}
	}
	if !strings.Contains(err.Error(), "no cluster has used") {
		return fmt.Errorf("the job fails for another reason: %w", err)
	}
	stopped, err := at.decoded(values, "--set", "backup.staleAfter=")
	if err != nil {
		return err
	}
	if args := stopped.backup.Spec.JobTemplate.Spec.Template.Spec.Containers[0].Args; !slices.Contains(args, "--allow-stopped") {
		return fmt.Errorf("with an empty backup.staleAfter, the job would fail after 15 minutes: %v", args)
	}
	return errors.Join(run("15m"), run(""))
}

func (at places) backupUnits() error {
	if _, err := exec.LookPath("systemd-analyze"); err != nil {
		return ignored("there is no systemd-analyze")
	}
	args := []string{"verify", "--man=no"}
	for _, name := range []string{"netsy-backup.service", "netsy-backup.timer"} {
		text, err := os.ReadFile(filepath.Join(at.deploy, "systemd", name))
		if err != nil {
			return err
		}
		unit := filepath.Join(at.work, name)
		if err := os.WriteFile(unit, []byte(strings.ReplaceAll(string(text), "/usr/local/bin/netsy", at.netsy)), 0o644); err != nil {
			return err
		}
		args = append(args, unit)
	}
	// An unknown setting is only a warning.
	if told, err := exec.Command("systemd-analyze", args...).CombinedOutput(); err != nil || len(told) > 0 {
		return fmt.Errorf("systemd-analyze verify: %v\n%s", err, told)
	}
	return nil
}
