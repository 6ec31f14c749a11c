"""Homes whose routers let nothing in train together over WireGuard."""

import base64
import secrets
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from testkit.processes.home_nodes import start, train_on
from testkit.processes.homes import PUBLIC, ROUTERS, open_homes
from testkit.processes.swarm import process_swarm
from tests.deploy.live.tools import until

HOMES = list(ROUTERS)[:3]
OVERLAY = {name: f"10.9.0.{number}" for number, name in enumerate(("public", *HOMES), start=1)}


def connect(homes, at_end):
    """The public host is a hub that forwards packets, and runs no node."""
    keys = {name: X25519PrivateKey.generate() for name in OVERLAY}

    def peer(name):
        public = base64.b64encode(keys[name].public_key().public_bytes_raw()).decode()
        if name != "public":
            return f"[Peer]\nPublicKey = {public}\nAllowedIPs = {OVERLAY[name]}/32\n"
        hub = f"Endpoint = {PUBLIC[name]}:51820\nPersistentKeepalive = 25"
        return f"[Peer]\nPublicKey = {public}\nAllowedIPs = 10.9.0.0/24\n{hub}\n"

    for name, address in OVERLAY.items():
        device = f"wg{secrets.token_hex(4)}"  # control sockets are shared by all namespaces
        homes.start(name, "wireguard-go", "--foreground", device)
        control = Path(f"/run/wireguard/{device}.sock")
        at_end(partial(control.unlink, missing_ok=True))
        until(control.exists)
        private = base64.b64encode(keys[name].private_bytes_raw()).decode()
        peers = "".join(map(peer, HOMES if name == "public" else ["public"]))
        settings = f"[Interface]\nPrivateKey = {private}\nListenPort = 51820\n{peers}"
        homes.run(name, f"wg setconf {device} /dev/stdin", stdin=settings)
        homes.run(name, f"ip address add {address}/24 dev {device}")
        homes.run(name, f"ip link set {device} up")
    homes.run("public", "tee /proc/sys/net/ipv4/ip_forward", stdin="1")


def test_the_invite_works_unchanged_and_the_others_outlast_the_founder(tmp_path, request):
    with open_homes(*["symmetric"] * 3) as homes, process_swarm(tmp_path, replicas=1) as swarm:
        connect(homes, request.addfinalizer)
        start(swarm, homes, *HOMES)
        founder, second, third = (swarm.nodes[name] for name in HOMES)
        invite = founder.ask("invite")
        assert invite["overlay_addresses"][0].startswith(f"/ip4/{OVERLAY[HOMES[0]]}/tcp/4001/")
        train_on(swarm, second)
        assert founder.stop() == 0
        train_on(swarm, third)
        # The node may report a circuit through the founder until its next look at its connections.
        swarm.wait(lambda: [peer["relayed"] for peer in second.ask("peers")["peers"]] == [False])
        assert swarm.check_history() > 0
