"""A pipeline's stages and its bottleneck, as `murmura status` shows them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

_NAMED_MAX: Final = 4


def stage_lines(report: Mapping[str, Any], section: Mapping[str, Any]) -> Iterator[str]:
    """Yield nothing for other modes."""
    if "bottleneck" not in section:
        return
    node = report["node"]
    names = {**report["network"]["names"], node["peer_id"]: node["name"] or "this node"}
    for row in section["stages"]:
        hosts = [names.get(host["peer_id"]) or host["peer_id"][-8:] for host in row["hosts"]]
        if len(hosts) > _NAMED_MAX:
            hosts[_NAMED_MAX:] = [f"{len(hosts) - _NAMED_MAX} more"]
        yield f"stage {row['stage']:<4} {', '.join(hosts) or 'no host'}: {', '.join(facts_of(row))}"
    if limit := section["bottleneck"]:
        peer = limit["peer_id"]
        text = limit["text"].replace(peer[-8:], names[peer]) if names.get(peer) else limit["text"]
        yield f"bottleneck {text}"
    if section["recut"]:
        yield f"advice     {section['recut']['text']}"


def facts_of(row: Mapping[str, Any]) -> list[str]:
    """Describe a stage's layers, load and copies."""
    first = row["first_layer"]
    last = first + row["layers"] - 1
    facts = [f"layers {first}-{last}" if last > first else f"layer {first}"]
    if row["busy_share"] is not None:
        facts.append(f"busy {row['busy_share']:.0%}")
    if row["link_share"]:
        facts.append(f"uploading {row['link_share']:.0%}")
    if copies := row["copies"]:
        facts.append(f"{copies} {'copy' if copies == 1 else 'copies'} of step {row['copy_step']:,}")
    elif len(row["hosts"]) < 2:
        facts.append("exists only once" if row["hosts"] else "no copy")
    return facts
