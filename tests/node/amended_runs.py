"""Runs that their owner amends, on nodes in memory."""

import shutil

import trio

from murmura.node.daemon.assembly.startup import _amended
from murmura.node.errors import NodeError
from murmura.node.machine.host.identity import verify_signature
from murmura.node.stored.amendments.drafting import Drafter, NewLength, Request
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.owner.amendments.chain import Signed
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.runtime.state.start import PARAMETERS_SUFFIX
from testkit.node import nodes, short_runs
from testkit.node.collective_runs import finished, play, until
from testkit.node.owners import security_table
from testkit.protocols.chains import OWNER
from tests.node import adaptive_runs
from tests.node.adaptive_runs import finish, reached

STEPS = 24
KINDS = {
    "plain": "fragments = 2\n",
    "lion": 'method = "lion"\n',
    "one_byte": 'method = "one_byte"\n',
    "verified": 'aggregate = "clip"\n',
}


class Run:
    """Each `train` is one life of some nodes. The owner's node is called `one`."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.opened, self.left = folder, {}, {}
        make_startup, open_model = nodes.make_startup, CollectiveMode._open_model

        async def recorded(mode, *arguments):
            replica = await open_model(mode, *arguments)
            self.opened[mode._context.me] = state_of(replica)
            return replica

        monkeypatch.setattr(CollectiveMode, "_open_model", recorded)
        monkeypatch.setattr(nodes, "make_startup", lambda *a, **k: _amended(make_startup(*a, **k)))

    def create(self, kind, **options):
        file = self.folder / "run.toml"
        if kind == "recipe":
            adaptive_runs.write_run(self.folder, **options)
        else:
            mode = "collective" if kind in KINDS else kind
            short_runs.write_run(self.folder, mode, steps=STEPS)
        tail = "\n" + KINDS.get(kind, "") + security_table(OWNER.peer_id)
        file.write_text(file.read_text() + tail + "verify = true\n" * (kind == "verified"))
        self.spec = read_run_file(file)

    def train(self, *names, to=None):
        """Train to a step or to the end. Return the statuses; `opened` and `left` have the states."""
        statuses = []

        async def script(world):
            started = [await short_runs.start(world, names[0], private=False)]
            for name in names[1:]:
                started.append(await short_runs.start(world, name, joins=started[0][0]))
            services = [service for _, service in started]
            statuses.extend([await until(s, reached(to) if to else finished) for s in services])
            if not to:
                await finish(world, *services)
            async with trio.open_nursery() as nursery:
                for service in services:
                    nursery.start_soon(service.drain, 20.0)
            for name, (node, service) in zip(names, started, strict=True):
                assert not node.machine.guard.faults()
                if self.spec.mode == "collective":
                    self.opened[name] = self.opened[node.peer_id]
                    self.left[name] = state_of(service._mode._model)

        play(self.folder, script)
        return statuses

    def store(self, name):
        return Store(next((self.folder / name).glob(f"**/{self.spec.run_id}")), self.spec)

    def amend(self, *others, length=None, standings=(), stopped=False, **request):
        """Amend on a paused or stopped node, and let it and some others enter the phase."""

        def paused(method, **params):
            if method == "export":
                raise NodeError("paused")

        own = self.store("one")
        drafter = Drafter(
            store=own,
            chain=own.newest(),
            daemon=None if stopped else paused,
            me=OWNER.peer_id,
            members=frozenset(),
            say=print,
            standings=standings,
        )
        amendment = drafter.draft(Request(length=length and NewLength(length), **request))
        chain = drafter.chain.extended(Signed.of(amendment, OWNER), verify_signature)
        for store in map(self.store, ("one", *others)):
            store.keep(chain)
            store.schedule(chain)
            for file in own.files.glob(f"*{PARAMETERS_SUFFIX}") if store.files != own.files else ():
                shutil.copy(file, store.files)
        own.enter_scheduled()
        return chain


def state_of(replica):
    """Return the step, and the outer state with the local model and its optimizer state."""
    tensors = {**replica.whole()[1], **replica.outer.private()}
    if replica.inner.keeps_progress:
        tensors |= {f"own/{name}": tensor for name, tensor in replica.learner.state()[1].items()}
    return replica.step, {name: tensor.clone() for name, tensor in tensors.items()}
