"""Plays a CSI driver, which creates a disk for each claim and destroys it when its volume is released under the policy Delete."""

from .api import CLAIM, VOLUME, Api, Key, Object
from .cache import Cache
from .metadata import application_of, is_terminating, status, team_of, uid

DRIVER = "disks.example.com"


class Provisioner:
    def __init__(self, api: Api, cache: Cache) -> None:
        self.api = api
        self.cache = cache
        # The names of the volumes whose data is gone.
        self.destroyed: set[str] = set()
        for policy in ("Retain", "Delete"):
            storage_class = {"metadata": {"name": policy.lower()}, "provisioner": DRIVER, "reclaimPolicy": policy}
            api.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
        cache.control([CLAIM], self.provision)
        cache.control([VOLUME], self.reclaim)

    def provision(self, claim: Object) -> bool:
        name = f"pvc-{uid(claim)}"
        spec = claim["spec"]
        if spec.get("volumeName") or is_terminating(claim) or self.cache.get(Key(VOLUME, "", name)):
            return False
        metadata = {
            "name": name,
            "labels": {"team": team_of(claim), "app": application_of(claim)},
            "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER},
        }
        volume = {
            "capacity": spec["resources"]["requests"],
            "accessModes": spec["accessModes"],
            "storageClassName": spec["storageClassName"],
            "persistentVolumeReclaimPolicy": spec["storageClassName"].title(),
            "csi": {"driver": DRIVER, "volumeHandle": name},
            "claimRef": {"namespace": team_of(claim), "name": claim["metadata"]["name"], "uid": uid(claim)},
        }
        self.api.create({"apiVersion": VOLUME.version, "kind": VOLUME.name, "metadata": metadata, "spec": volume})
        return True

    def reclaim(self, volume: Object) -> bool:
        if status(volume).get("phase") != "Released" or volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete":
            return False
        self.destroyed.add(volume["metadata"]["name"])
        self.api.delete(Key.of(volume))
        return True
