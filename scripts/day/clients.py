"""Who uses the cluster all day: the clients of testing/cluster-tests, which keep and judge all they are told, and etcdctl."""

import json
import subprocess
import threading
from collections import Counter

LOG_BYTES = 2000


class Clients:
    """Both know all nodes there will ever be. `files`: CA, certificate and key, read again when they change."""

    def __init__(self, endpoints, files, folder):
        self.log = folder / "clients.log"
        options = [f"--{name}={path}" for name, path in zip(("cacert", "cert", "key"), files)]
        with self.log.open("wb") as log:
            self.load = subprocess.Popen(
                ["netsy-cluster-tests", "load", f"--endpoints={endpoints}", *options],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
            )
        self.telling, self.etcdctl = threading.Lock(), ["etcdctl", f"--endpoints={endpoints}", *options]
        # Keys that etcdctl was told are written, and what it said of others since the last look.
        self.written, self.refused = [], []
        self.ended = threading.Event()
        self.writer = threading.Thread(target=self.write, daemon=True)
        self.writer.start()

    def tell(self, line):
        with self.telling:
            try:
                self.load.stdin.write(f"{line}\n")
                self.load.stdin.flush()
            except OSError as error:
                raise AssertionError(f"the clients ended: {self.log.read_text()[-LOG_BYTES:]}") from error

    def ask(self, line):
        self.tell(line)
        answer = self.load.stdout.readline()
        assert answer, f"the clients ended: {self.log.read_text()[-LOG_BYTES:]}"
        return json.loads(answer)

    def write(self):
        """One key a second, each by an etcdctl of its own."""
        number = 0
        while not self.ended.wait(1):
            number += 1
            key = f"etcdctl/{number:06}"
            self.tell(f"put {key} {number}")
            done = subprocess.run([*self.etcdctl, "put", key, str(number)], capture_output=True, text=True, check=False)
            if done.returncode == 0:
                self.written.append(key)
            else:
                self.refused.append(done.stderr.strip().splitlines()[-1].removeprefix("Error: "))

    def kill(self):
        self.ended.set()
        self.load.kill()

    def look(self):
        """What all of them saw since the last look: (acknowledged writes, their longest pause in seconds, {why requests failed:
        how often})."""
        seen = self.ask("look")
        failed = Counter(seen["failed"])
        failed.update(f"etcdctl: {self.refused.pop()}" for _ in range(len(self.refused)))
        return seen["writes"], seen["pause_s"], failed

    def end(self, machines):
        """They end, and what they were told is judged: (how much that was, [what is wrong]). These machines run."""
        self.ended.set()
        self.writer.join()
        judged = self.ask(f"end {' '.join(str(machine.number) for machine in machines)}")
        wrong = [judged["wrong"]] if judged["wrong"] else []
        get = [*self.etcdctl, "get", "--prefix", "etcdctl/", "--keys-only"]
        there = subprocess.run(get, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
        wrong += [f"{key} is not there, and etcdctl was told that it is" for key in sorted(set(self.written) - set(there))]
        much = f"{judged['operations']} operations, {judged['revisions']} revisions, {len(self.written)} writes of etcdctl"
        return much, wrong
