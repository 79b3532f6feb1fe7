"""moto as the cluster's S3 server."""

import signal
import urllib.request
from pathlib import Path

from .processes import Process, free_port, wait_until

BUCKET = "netsy"
START_WITHIN_S = 60


class Store:
    def __init__(self, tools: Path, folder: Path) -> None:
        port = free_port()
        self.endpoint = f"http://127.0.0.1:{port}"
        # Not moto_server, which uses threads: moto's conditional writes are atomic only when requests are serialized.
        command = [tools / "venv/bin/python", "-m", "flask", "--app", "moto.server:create_backend_app('s3')", "run"]
        command += ["--without-threads", "--no-reload", "--host=127.0.0.1", f"--port={port}"]
        self.process = Process("moto", command, folder / "moto.log")
        self.process.start()
        wait_until("moto created the bucket", START_WITHIN_S, self.create_bucket)

    def create_bucket(self) -> bool:
        self.process.must_run()
        request = urllib.request.Request(f"{self.endpoint}/{BUCKET}", method="PUT")
        try:
            urllib.request.urlopen(request, timeout=START_WITHIN_S).close()
        except OSError:
            return False
        return True

    def config(self) -> dict[str, object]:
        """The `storage` of a cluster file."""
        return {
            "provider": "s3", "bucket_name": BUCKET, "endpoint": self.endpoint,
            "allow_http": True, "path_style": True, "region": "us-east-1", "encryption": "none",
        }

    def pause(self) -> None:
        """Requests get no response until `resume`. A kill would lose the objects, which moto keeps in memory."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)
