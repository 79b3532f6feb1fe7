package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"syscall"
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
		enable + ",backup.schedule=null,backup.retention=null,backup.deadlineSeconds=null,backup.serviceAccount=null"} {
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

// Runs the job's container beside a node, with only the directories that the job mounts.
func (at places) jobBacksUp() error {
	pods, err := at.newPods("encryption")
	if err != nil {
		return err
	}
	made, err := at.manifests(at.set("encryption"))
	if err != nil {
		return err
	}
	node := pods[0]
	if err := node.start(); err != nil {
		return err
	}
	defer node.stop(syscall.SIGKILL)
	if err := node.awaitReady(); err != nil {
		return err
	}
	job := &pod{binary: at.netsy, spec: made.backup.Spec.JobTemplate.Spec.Template.Spec,
		here: under(filepath.Join(at.work, "backup-job"))}
	if err := job.mount(node.config); err != nil {
		return err
	}
	// The job's Secret is the node's. Without that mount, there is no directory for the key.
	const keyFile = "/etc/netsy/keys/netsy.key"
	key, err := os.ReadFile(node.here.Replace(keyFile))
	if err != nil {
		return err
	}
	if err := os.WriteFile(job.here.Replace(keyFile), key, 0o600); err != nil {
		return err
	}
	return errors.Join(
		job.prints("It keeps points for", job.spec.Containers[0].Args...),
		job.prints("my-backups is intact", "verify", "/etc/netsy/config/backup.jsonc"),
	)
}
