"""The rule that docs/evaluation.md states."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.swarm.answers.matching import final_part, is_right

GSM8K = "He has 3 * 400 = <<3*400=1200>>1200 pens.\n#### 1,200"


@pytest.mark.parametrize(
    ("expected", "answer"),
    [
        ("Porto", "It is made in **porto**."),
        ("The blue door.", "Use a blue  door!"),
        ("1,500 euros", "about 1500 euros"),
        ("Straße", "STRASSE"),
        ("東京", "それは東京です。"),
        ("Yes.", "Yes, it is."),
        ("B", "(b) the second"),
        ("72", "48 + 24 = 72."),
        ("-5", "The result is \N{MINUS SIGN}5"),
        (GSM8K, "3 times 400 is $1200.00."),
        (GSM8K, "#### 1200\nQuestion 2: ..."),
        (GSM8K, r"So \boxed{1200}, in 3 boxes."),
        ("<think>Recall.</think>Porto", "<think>Ghent?</think> Porto"),
        ("Recall.</think>Porto", "Hm.</think>Porto"),
        ("#### 1. Setup\nOpen the lid.", "#### 1. Setup\nOpen the lid."),
        ("?", "?"),
    ],
)
def test_right(expected, answer):
    assert is_right(expected, answer)


@pytest.mark.parametrize(
    ("expected", "answer"),
    [
        ("Porto", "Portobello"),
        ("Porto", ""),
        ("12 months", "112 months"),
        ("5 euros", "3.5 euros"),
        ("5 degrees", "-5 degrees"),
        ("$5", "€5"),
        ("C#", "C"),
        ("room 12, floor 3", "room 3, floor 12"),
        ("No", "Yes, there is no fee."),
        ("A", "It is a B."),
        ("72", "72 - 2 = 70"),
        ("-5", "10-5"),
        (GSM8K, "1200 pens, so the answer is 12"),
        (GSM8K, "no idea"),
        ("Porto", "<think>Porto, or"),
        ("Porto", "<think>Porto?</think>Ghent"),
        ("Recall.</think>Porto", "Porto, or"),
        ("#### 1. Setup\nOpen the lid.", "Step 1"),
        ("?", "anything"),
    ],
)
def test_wrong(expected, answer):
    assert not is_right(expected, answer)


ROOM = "Where is the Fjord team?", "The Fjord team sits in room 212."
FEE = "What is the fee?", "The fee for members is 5 euros."
MEETING = "When do we meet?", "The team meets every Thursday at 9:30."


@pytest.mark.parametrize(
    ("question", "expected", "answer", "right"),
    [
        (*ROOM, "You will find them in room 212.", True),
        (*ROOM, "It is in room 2120.", False),
        (*ROOM, "It is not in room 212.", False),
        (*ROOM, "It is in room 212 or 213.", False),
        (*FEE, "It costs 5 euros.", True),
        (*FEE, "It costs 5 dollars.", False),
        (*MEETING, "Thursday, 9:30", True),
        (*MEETING, "The team meets at 9:30.", False),
        (*MEETING, "The team meets every Monday at 9:30.", False),
        ("Who leads?", "Anna leads the office in Porto.", "Ben leads the office in Porto.", False),
        (
            "Dogs on Sunday?",
            "Dogs are always welcome on Sunday.",
            "Dogs stay out on Sunday.",
            False,
        ),
        ("Colour?", "The lamp from Acme is blue.", "The lamp from Acme is red.", False),
        ("Lamp?", "It is blue and made in Porto.", "It is red and made in Porto.", False),
    ],
)
def test_a_short_statement_is_judged_by_its_numbers_and_names(question, expected, answer, right):
    assert is_right(expected, answer, question) == right


YEAR = "When did it arrive?", "It came to us in 1905. Ask a guide for more."


@pytest.mark.parametrize(
    ("question", "expected", "answer", "right"),
    [
        (*YEAR, "It came to us in 1905.", True),
        (*YEAR, "It arrived in 1905.", True),
        (*YEAR, "It came to us in 1950.", False),
        (*YEAR, "It came to us in 1905. It was stolen at once.", False),
        (*YEAR, "Ask a guide for more.", False),
        ("Weight?", "Well: it weighs 85 grams, without a case.", "Well: it weighs 85 grams", True),
        ("Fee?", "The fee is 5 euros, but not for you.", "The fee is 5 euros.", False),
        ("Fee?", "The fee is 5 euros. Children pay 2.", "The fee is 5 euros.", False),
        ("Where?", "We have shops in Ghent, Porto and more.", "We have shops in Ghent.", False),
        ("How?", "Open Settings, then delete your account.", "Open Settings.", False),
        ("How?", "Open the lid with care, then wait.", "Open the lid with care.", False),
        ("Is Porto open?", "We are open in Porto, until noon.", "We are open in Porto.", False),
        ("When?", "It came to us in 1905. " + "And so on. " * 9, "It came to us in 1905.", False),
    ],
)
def test_a_closing_remark_may_be_omitted(question, expected, answer, right):
    assert is_right(expected, answer, question) == right


@given(st.text() | st.from_regex(r"[-0-9,.#a \\{}$\n]{0,20}", fullmatch=True), st.text())
def test_any_text_matches_itself_and_can_be_compared(expected, other):
    assert is_right(expected, expected)
    assert is_right(expected, other, other[::2]) in (True, False)
    assert "<think>" not in final_part(expected)
