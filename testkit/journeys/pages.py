"""Read commands and code from the manual."""

import re

from testkit.node.processes import REPOSITORY

INVITE = "murmura1…"
"""How the pages abbreviate an invite."""
_INSTALLING = ("python3 -m venv ~/", "pip install")


def blocks(page, language, section=None):
    """Return the fenced blocks of a page, or of the section with this heading."""
    text = (REPOSITORY / page).read_text("utf-8")
    if section is not None:
        level, text = re.split(rf"(?m)^(#+) {re.escape(section)}\n", text)[1:]
        text = re.split(rf"(?m)^#{{2,{len(level)}}} ", text)[0]
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", text)


def commands(page, section=None):
    """Return the shell commands, without comments and without the install step.

    Journeys unpack the whole list, so a command that is added to a page fails its journey until it
    is tested.
    """
    lines = "".join(blocks(page, "sh", section)).splitlines()
    return [line.split(" #")[0].strip() for line in lines if not line.startswith(_INSTALLING)]


def joining():
    """Return the commands that invite and add a member, to which the other guides refer."""
    _, _, invite, join, _, _ = commands("docs/runs.md", "Start from a run file")
    return invite, join
