"""What other machines see of a node with private data."""

from murmura.node.http.redaction import redacted


def test_samples_are_withheld_and_scores_are_not():
    sample = {"step": 4, "prompt": "Who?", "text": "Ann"}
    answers = {"step": 4, "taught": {"asked": 2, "right": 1, "rows": 9}, "held_out": None}
    section = {"sample": sample, "taught_sample": sample, "answers": answers}
    assert redacted(section) == {"sample": None, "taught_sample": None, "answers": answers}
