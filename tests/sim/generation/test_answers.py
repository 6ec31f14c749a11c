"""`Route` and `Sessions` under seeded faults, while training advances.

A stage's output names its weights, its stage and everything in its cache. An answer is therefore
right only if all stages saw every token once, in order, with the weights that the client reports.
"""

import random
from contextlib import suppress

import pytest

from murmura.protocols.ids import PeerID
from murmura.protocols.staged_inference.calls import IDLE_S, FeedCall, HoldCall
from murmura.protocols.staged_inference.route import (
    PATIENCE_S,
    GenerationError,
    Hold,
    Route,
    Swarm,
    Wait,
    Wave,
)
from murmura.protocols.staged_inference.sessions import RefusedError, Sessions

STAGES, QUOTA, SEEDS = 3, 2000, range(60)


def outputs(stage, step, inputs):
    state = 0
    return [state := hash((state, stage, step, value)) for value in inputs]


class Replica:
    def __init__(self, stage):
        self.stage, self.step, self.refusal = stage, 0, None
        self.restart()

    def restart(self):
        self.sessions, self.copies = Sessions(bytes_max=QUOTA, parameter_bytes=100), set()

    def serve(self, now_s, step, client, call, inputs):
        if self.refusal:
            raise RefusedError(self.refusal, self.refusal)
        self.sessions.expire(now_s)
        self.copies = (self.copies | set(range(self.step, step))) & self.sessions.steps
        self.step = max(self.step, step)
        if isinstance(call, HoldCall):
            return self.sessions.hold(now_s, client, call, step=self.step, hosts=True)
        session = self.sessions.begin(client, call, step=self.step, token_bytes=1)
        cache = session.cache or []
        cache = [*cache[: len(cache) - session.discarded], *inputs]
        self.sessions.finish(now_s, session, cache)
        assert self.sessions.cache_bytes <= QUOTA
        used = call.weights.step if call.weights.step in self.copies else self.step
        return outputs(self.stage, used, cache)[-call.count :]


class World:
    def __init__(self, seed, *, faults=0.0, step_s=0.5):
        self.rng = random.Random(seed)
        self.now_s, self.faults, self.step_s, self.stops_s = 1.0, faults, step_s, 1e6
        self.peers = [[PeerID(b"%d.%d" % (s, r)) for r in range(3)] for s in range(STAGES)]
        self.replicas = {p: Replica(s) for s, peers in enumerate(self.peers) for p in peers}
        self.sent = []

    def step(self):
        """Every node learns of a step a little late."""
        return int(min(self.stops_s, self.now_s - self.rng.uniform(0, 0.01)) / self.step_s)

    def swarm(self):
        return Swarm(replicas=self.peers, term=0, step=self.step(), last_step=10**9)

    def call(self, peer, *request):
        rng, replica = self.rng, self.replicas[peer]
        self.now_s += rng.uniform(0.001, 0.02)
        self.sent.append((replica, request))
        kinds = ("request lost", "reply lost", "restart", "crash", "repeat")
        fault = rng.choice(kinds) if rng.random() < self.faults else None
        if fault == "restart":
            replica.restart()
        elif fault == "crash" and peer != self.peers[replica.stage][0]:
            replica.refusal = "failed"
        elif fault == "repeat":
            other, earlier = rng.choice(self.sent[-rng.choice((4, 100)) :])
            with suppress(RefusedError):
                other.serve(self.now_s, self.step(), *earlier)
        if fault != "request lost":
            reply = replica.serve(self.now_s, self.step(), *request)
            if fault != "reply lost":
                return reply
        raise RefusedError("failed", fault)


class Client:
    def __init__(self, world, name=b"client"):
        self.world, self.me, self.tokens = world, PeerID(name), []
        self.route = Route(self.me, world.swarm(), world.rng, pinned=True)
        self.drafts, self.waves = 0, 0

    def feed(self, count, drafts=0):
        """Check the prediction after `count` more tokens, and return the step that it used."""
        world, route, carried = self.world, self.route, {}
        if drafts:
            discard = world.rng.randint(0, self.drafts)
            del self.tokens[len(self.tokens) - discard :]
            route.revise(discard)
        self.drafts = drafts
        self.tokens += [world.rng.randrange(100) for _ in range(count + drafts)]
        deadline_s = world.now_s + 4 * PATIENCE_S
        while route.position < len(self.tokens):
            assert world.now_s < deadline_s
            match route.next(world.now_s, world.swarm(), len(self.tokens), drafts):
                case Wait(until_s):
                    assert until_s > world.now_s
                    world.now_s = until_s
                case Hold(replicas):
                    for stage, peer in replicas:
                        with suppress(RefusedError):
                            self._call(peer, HoldCall, None, stage=stage)
                            route.held(stage, peer)
                case Wave(feeds):
                    self.waves += 1
                    for feed in world.rng.sample(feeds, len(feeds)):
                        with suppress(RefusedError):
                            self._feed(feed, carried)
        wanted = self.tokens
        for stage in range(STAGES):
            wanted = outputs(stage, route.weights.step, wanted)
        assert carried[max(carried)][-1 - drafts :] == wanted[-1 - drafts :]
        return route.weights.step

    def _feed(self, feed, carried):
        stage, start, end = feed.stage, feed.position, feed.position + feed.count
        x = carried[stage, end] if stage else self.tokens[start:end]
        fields = {"position": start, "count": feed.count, "revision": self.route.revision}
        carried[stage + 1, end] = self._call(feed.peer, FeedCall, x, stage=stage, **fields)
        self.route.fed(feed)

    def _call(self, peer, kind, inputs, **fields):
        call = kind(session=0, weights=self.route.weights, **fields)
        try:
            return self.world.call(peer, self.me, call, inputs)
        except RefusedError as error:
            self.route.failed(self.world.now_s, peer, error.code, str(error))
            raise


def run_seed(seed):
    world = World(seed, faults=0.05, step_s=(0.01, 0.3, 1e3)[seed % 3])
    clients = [Client(world, name) for name in (b"ann", b"bob", b"cat")]
    for _ in range(40):
        client = world.rng.choice(clients)
        drafts = world.rng.randint(1, 4) if client is clients[0] else 0
        client.feed(1 if client.tokens else world.rng.choice((1, 20, 126, 140)), drafts)
        if world.rng.random() < 0.02:
            world.now_s += IDLE_S
    for replica in world.replicas.values():
        replica.sessions.expire(world.now_s + IDLE_S)
        assert (replica.sessions.cache_bytes, replica.sessions.steps) == (0, set())


def test_answers_are_right_and_complete_under_faults():
    for seed in SEEDS:
        run_seed(seed)


def test_the_seeds_find_a_stage_that_ignores_positions(monkeypatch):
    begin = Sessions.begin

    def trusting(self, peer, call, **options):
        if session := self._open.get((peer, call.session)):
            session.length = call.position
        return begin(self, peer, call, **options)

    monkeypatch.setattr(Sessions, "begin", trusting)
    with pytest.raises(AssertionError):
        test_answers_are_right_and_complete_under_faults()


def test_the_weights_change_only_when_both_holders_of_a_stage_fail():
    world = World(0, step_s=10.0)
    client = Client(world)
    assert client.feed(5) == 0
    for expected in 0, 2:
        world.now_s += 10.0
        world.replicas[client.route.holders[1][0]].refusal = "failed"
        assert client.feed(1) == expected


def test_an_answer_starts_even_if_training_stops_short_of_the_chosen_step():
    for seed in SEEDS:
        world = World(seed, step_s=0.002)
        world.stops_s = 1.0 + seed / 50
        Client(world).feed(1)


@pytest.mark.parametrize(
    ("code", "seconds"),
    [("not-here", 0), ("busy", 0), ("failed", PATIENCE_S), ("step-passed", PATIENCE_S)],
)
def test_a_stage_without_a_usable_replica_ends_the_answer(code, seconds):
    world = World(0, step_s=1e3)
    for peer in world.peers[1]:
        world.replicas[peer].refusal = code
    with pytest.raises(GenerationError, match=f"stage 1 cannot generate: {code}") as caught:
        Client(world).feed(1)
    assert caught.value.busy == (code == "busy")
    assert world.now_s - 1 == pytest.approx(seconds, abs=0.5)


def test_the_chunks_of_a_prompt_overlap():
    client = Client(World(0, step_s=1e3))
    client.feed(500)
    assert client.waves == 4 + STAGES - 1
