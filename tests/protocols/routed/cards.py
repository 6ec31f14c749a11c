"""Members of a routed run, and their cards."""

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.ids import RunID
from murmura.protocols.routed.card import Card
from murmura.protocols.routed.catalog import Catalog
from testkit.fakes.signer import SeededSigner

RUN = RunID(bytes(32))
ME, ANN, BOB = map(SeededSigner, range(3))


def card(signer, version=1, *, withdrawn=False, run=RUN):
    sha256 = "" if withdrawn else f"{version:064x}"
    return Card(author=signer.peer_id, version=version, name="a", sha256=sha256).signed(run, signer)


def catalog(*cards, experts_max=4, banned=(), expelled=()):
    return Catalog(
        RUN,
        ME.peer_id,
        verify_signature,
        experts_max=experts_max,
        excludes=banned.__contains__,
        cards=cards,
        is_expelled=expelled.__contains__,
    )
