"""A Prometheus with the configuration of deploy/prometheus, in which a minute takes a second.

Only the rules' `for` periods and the range of the step are shortened. Thresholds are unchanged.
"""

import json
import re
import socket
import urllib.parse
import urllib.request
from contextlib import contextmanager

import yaml

from tests.deploy.live.tools import DEPLOY, TIMEOUT_S, TOOLS, background, until

RULES = (DEPLOY / "prometheus/alerts.yaml").read_text()


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def scrape_job(name):
    jobs = yaml.safe_load((DEPLOY / "prometheus/scrape.yaml").read_text())["scrape_configs"]
    return next(job for job in jobs if job["job_name"] == name)


class Prometheus:
    def __init__(self, address):
        self._address = address

    def get(self, path, **parameters):
        url = f"http://{self._address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as reply:
            return json.load(reply)["data"]

    def query(self, expression):
        return self.get("query", query=expression)["result"]

    def firing(self):
        return [alert for alert in self.get("alerts")["alerts"] if alert["state"] == "firing"]


@contextmanager
def prometheus(directory, job):
    rules, config, log = (directory / name for name in ("alerts.yaml", "prometheus.yml", "log"))
    rules.write_text(re.sub(r"(for: |murmura_step\[)(\d+)m\b", r"\1\2s", RULES))
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config.write_text(
        yaml.safe_dump({"global": intervals, "rule_files": [str(rules)], "scrape_configs": [job]})
    )
    address = f"127.0.0.1:{free_port()}"
    flags = (
        f"--config.file={config}",
        f"--storage.tsdb.path={directory}/data",
        f"--web.listen-address={address}",
    )
    with background(log, TOOLS / "prometheus", *flags) as process:
        until(lambda: process.poll() is not None or "Server is ready" in log.read_text())
        assert process.poll() is None, log.read_text()
        yield Prometheus(address)
