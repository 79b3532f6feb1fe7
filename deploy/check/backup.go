package main

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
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
