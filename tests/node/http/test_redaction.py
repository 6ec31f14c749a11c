"""What other machines see of a node with private data."""

from murmura.node.http.redaction import HIDDEN, redacted


def test_samples_are_withheld_and_scores_are_not():
    sample = {"step": 4, "prompt": "Who?", "text": "Ann"}
    answers = {"step": 4, "taught": {"asked": 2, "right": 1, "rows": 9}, "held_out": None}
    section = {"sample": sample, "taught_sample": sample, "answers": answers}
    assert redacted(section) == {"sample": None, "taught_sample": None, "answers": answers}


def test_sources_are_withheld_and_absent_members_are_not():
    assert redacted({"model": "ours", "data": "faq.csv"}) == {"model": HIDDEN, "data": HIDDEN}
    contact = {"peer_id": "12D3KooW", "seconds_ago": 90, "may_be_further": True}
    services = {"presence": {"last_contacts": [contact]}, "delivery": {"awaited": "12D3KooW"}}
    assert redacted(services) == services


def test_the_page_can_still_draw_who_hosts_what():
    moe = {"layers": ["ffn0"], "table": [{"expert": "ffn0.5", "hosts": ["12D3KooW"]}]}
    pipeline = {"lead": "12D3KooW", "copies": {"stages": [{"holders": ["12D3KooW"]}]}}
    assert redacted([moe, pipeline]) == [moe, pipeline]
