"""Inputs and steps that several journeys share."""

import random
import re

MODEL = "HuggingFaceTB/SmolLM2-135M"
WORDS = ("Dear", "friend,", "the", "apples", "are", "ripe", "and", "geese", "fly", "south", "again")


def write_letters(machine):
    """Write `letters/` and return its files. Word order is partly random, so no two windows are alike."""
    rng, files = random.Random(0), [machine.home / "letters" / f"{n}.txt" for n in range(3)]
    files[0].parent.mkdir()
    for file in files:
        lines = (" ".join([*WORDS, *rng.sample(WORDS, 3)]) + "\n" for _ in range(80))
        file.write_text("".join(lines))
    return files


def write_model(machine):
    """Put a tiny model where the pages' Hub name finds it as a directory."""
    from testkit.swarm.huggingface.folders import make_folder

    return make_folder(machine.home / MODEL, tie_word_embeddings=True)


def write_faq(machine):
    """Write `faq.csv`: 50 usable rows, one without an answer, and a column that is not used."""
    rows = [f"{n},What is {n} + {n}?,The answer is {2 * n}." for n in range(50)]
    path = machine.home / "faq.csv"
    path.write_text("\n".join(["ticket,question,answer", *rows, "50,What is left?,\n"]))
    return path


def write_chat_model(machine):
    from testkit.swarm.huggingface.families import write_family

    return write_family("smollm2", machine.home / f"{MODEL}-Instruct")


def edit_run_file(machine, *, steps, peers_to_start=None):
    """Edit `run.toml`: a tiny model would finish the default run before a second node has started."""
    path = machine.home / "run.toml"
    text, found = re.subn(r"(?m)^(tokens|passes) = .*", f"steps = {steps}", path.read_text())
    assert found == 1
    if peers_to_start:
        text = text.replace("[collective]", f"[collective]\npeers_to_start = {peers_to_start}")
    path.write_text(text)
    return path


def kept_run_file(machine):
    """Return the run file that `murmura train` has written."""
    (path,) = machine.home.glob(".local/state/murmura/texts/*.toml")
    return path


def watch(machine, command):
    screen = machine.start(command)
    screen.expect(r"loss.*\d\.\d")
    assert screen.interrupt() in (0, 130)
    assert "Traceback" not in screen.text


def finish(*nodes, tolerance=0.0):
    """Wait until all nodes have finished with the same validation loss, and return it."""
    for node in nodes:
        node.reaches("finished")

    def agreed():
        statuses = [node.machine.training() for node in nodes]
        losses = {status.get("held_out_loss") for status in statuses}
        if not all(status.get("finished") for status in statuses) or None in losses:
            return None
        return max(losses) - min(losses) <= tolerance and losses.pop()

    return nodes[0].until(agreed, every_s=1.0)


def stop(*nodes):
    for node in nodes:
        assert node.interrupt() == 0
