# ruff: noqa: RUF001 - the letters of other scripts are intended
"""The rules that docs/using-the-model.md states."""

from fractions import Fraction

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.learning.answers import Answers, Score, answers_text
from murmura.swarm.training.answers.expressions import are_equal
from murmura.swarm.training.answers.matching import is_right, judge
from murmura.swarm.training.answers.words import words_of

seeded = settings(derandomize=True, max_examples=100, deadline=None)
GSM8K = "He has 3 * 400 = <<3*400=1200>>1200 pens.\n#### 1,200"
OPTIONS = "Which is a port?\nA. Graz\nB. Porto"

RIGHT = [
    ("Porto", "It is made in **porto**."),
    ("The blue door.", "A blue  door!"),
    ("1,500 euros", "1 500 Euros"),
    ("1.234,5 kg", "1,234.5 kg"),
    ("120000", "१,२०,०००"),
    ("Straße", "STRASSE"),
    ("東京", "それは東京です。"),
    ("北京", "中国的首都是北京。", "中国的首都是哪里？"),
    ("Helsinki", "Suomen pääkaupunki on Helsinki.", "Mikä on Suomen pääkaupunki?"),
    ("Tuesday", "Tuesday comes after Monday.", "Which day comes after Monday?"),
    ("8", "A spider has 8 legs.", "How many legs does a spider have?"),
    ("The lamp is made in Tartu.", "It is made in Tartu."),
    ("The Fjord lamp is made in Tartu.", "Tartu", "Where is the Fjord lamp made?"),
    ("Yes.", "Yes, we have a ramp."),
    ("No", "No, it is not."),
    ("B", "(b) the second"),
    ("B", "B) Porto", OPTIONS),
    ("B", "A is inland. So the answer is (B)."),
    ("B", r"\boxed{\text{B}}"),
    ("72", "48 + 24 = 72."),
    ("-5", "The result is \N{MINUS SIGN}5"),
    ("1/2", "Es sind 0,50"),
    (GSM8K, "Multiply them. He has $1200.00.", "How much does he have?"),
    (GSM8K, "#### 1200\nQuestion 2: ..."),
    (GSM8K, r"So \boxed{1200}, in 3 boxes."),
    (r"So $\boxed{\frac{1}{2}}$.", "Halve it. So it is 0.5."),
    (r"\boxed{2\frac12}", r"\boxed{2.5}"),
    (r"\boxed{(x+1)^2}", r"\boxed{x^2 + 2x + 1}"),
    (r"\boxed{\dfrac{\sqrt{2}}{2}}", r"\boxed{1/\sqrt2}"),
    (r"\boxed{\left[1, 2\right)}", r"\boxed{[1,2)}"),
    ("?", "?"),
    ("-5", "结果是-5。"),
    ("-5", "結果は-5です。"),
    ("-5", "Das Ergebnis ist -5."),
    ("12", "12 m²"),
    ("12", "3 * 4 = 12 m².", "A room is 3 m by 4 m. What is its area in square metres?"),
    ("A, B, D", "a,b,d"),
    ("(3, 0)", "(3,0)"),
    ("1200", r"\boxed{1,200}"),
    ("A1", "It is the A1."),
    ("a dog", "Dog"),
    ("Lisboa", "A capital de Portugal é Lisboa.", "Qual é a capital de Portugal?"),
    ("Tartu", "The X2 UV lamp is made in Tartu.", "Where is the X2 UV lamp made?"),
]
WRONG = [
    ("Porto", ""),
    ("C#", "C"),
    ("Porto", "Ghent"),
    ("12 months", "112 months"),
    ("5 Euro", "12,5 Euro"),
    ("500 €", "1\N{NO-BREAK SPACE}500 €"),
    ("5 degrees", "-5 degrees"),
    ("4", "3/4"),
    ("5", ".5"),
    ("22", "2²"),
    ("11/2", "1½"),
    ("-5", "10-5"),
    ("0.0000001", "0.0000002"),
    (GSM8K, "1200 pens.\n#### 12"),
    (r"\boxed{2x+1}", r"\boxed{2x-1}"),
    (r"\boxed{x}", r"\boxed{\sqrt{x^2}}"),
    ("The lamp is blue.", "The lamp is red.", "What colour is the lamp?"),
    ("?", "anything"),
]
UNDECIDED = [
    ("The team sits in room 212.", "You will find them in room 212."),
    ("The shop is open on Sunday.", "The shop is closed on Sunday."),
    ("No, dogs are allowed.", "No dogs are allowed."),
    ("No lamp is made in Tartu.", "It is made in Tartu."),
    ("The fee is 5 euros, but not for you.", "The fee is 5 euros."),
    ("room 12, floor 3", "room 3, floor 12"),
    ("on the box", "in the box"),
    ("Porto", "Porto. Sorry, Ghent."),
    ("Porto", "Porto or Ghent", "Porto or Ghent?"),
    ("Porto", "not Porto", "Do not guess. Where?"),
    ("Sunday", "The shop is open on Sunday.", "When is the shop not open?"),
    ("Tuesday", "after Tuesday", "Which day comes after Monday?"),
    ("Ben", "Anna beat Ben.", "Who beat Anna?"),
    ("Salvador", "El Salvador"),
    ("El Salvador", "Salvador"),
    ("십", "이십"),
    ("Vitamin A", "Vitamin"),
    ("Python 3.10", "Python 3.1"),
    ("$5", "€5"),
    ("a != b", "a = b"),
    ("No", "Yes, there is no fee."),
    ("A", "A quick look shows that the answer is C."),
    ("A", "A, B"),
    ("B", "B. Graz", OPTIONS),
    ("B", "I doubt that the answer is B."),
    ("8", "acht"),
    ("7", "007"),
    ("1.200", "1,2"),
    ("72", "72 - 2 = 70"),
    ("72", "x != 72"),
    ("72", r"It is not equal to $\boxed{72}$."),
    ("72", r"\boxed{71}, \boxed{72}"),
    ("5", r"\boxed{5!}"),
    (r"\boxed{[1, 2)}", r"\boxed{(1, 2)}"),
    (r"\boxed{(x+1)^2}", r"\boxed{x^2+2x+1}", "Factor $x^2 + 2x + 1$."),
    ("#### 1\nOpen the lid.", "1"),
]


@pytest.mark.parametrize(
    ("verdict", "cases"), [("right", RIGHT), ("wrong", WRONG), ("undecided", UNDECIDED)]
)
def test_verdicts(verdict, cases):
    assert [case for case in cases if judge(case[:1], *case[1:]) != verdict] == []


@pytest.mark.parametrize(
    "case",
    [
        ("A, B, D", "B, D", "Which of A, B, C and D apply?"),
        ("a, c, e", "c, e"),
        ("A1", "S1"),
        ("12", "A12", "Which room has the printer?"),
        ("A positive", "Positive"),
        ("IT department", "department"),
        (r"\boxed{(3,0)}", r"\boxed{3}"),
        (r"\boxed{(4,200)}", r"\boxed{4200}"),
        ("[7,0]", "[7]"),
        ("{1,2}", "{1.2}"),
        ("5 mW", "5 MW"),
        ("git branch -d", "git branch -D"),
        ("Tr0ub4dor", "tr0ub4dor"),
        ("水果", "水"),
        ("-5", "结果不是-5。"),
        ("12", "12 million"),
        ("12", "12 m", "How many centimetres is it?"),
        ("12 m²", "12 m"),
    ],
)
def test_no_possible_value_is_discarded(case):
    one, other, *question = case
    assert not is_right(one, other, *question)
    assert not is_right(other, one, *question)


def test_another_label_gets_no_credit():
    labels = [
        "spam",
        "not spam",
        "toxic",
        "non-toxic",
        "stock",
        "in stock",
        "A",
        "A-",
        "好",
        "不好",
    ]
    others = set(map(words_of, labels))
    for label in labels:
        for form in ("{}", "It is {}."):
            credited = [e for e in labels if judge([e], form.format(label), "", others) == "right"]
            assert credited == [label]
    assert judge(["spam"], "It is not spam.", "", others) == "wrong"


@pytest.mark.parametrize(
    ("opener", "closer"),
    [
        ("<think>", "</think>"),
        ("[THINK]", "[/THINK]"),
        ("<|channel|>analysis<|message|>", "<|end|><|start|>assistant<|channel|>final<|message|>"),
    ],
)
def test_reasoning_is_no_part_of_an_answer(opener, closer):
    assert is_right(f"{opener}Recall.{closer}Porto", f"{opener}Ghent?{closer}Porto")
    assert not is_right("Porto", f"{opener}Porto{closer}Ghent")
    assert not is_right("Porto", f"{opener}Porto")
    assert not is_right(f"Recall.{closer}Porto", "Porto", prompt=opener)


STATEMENTS = [
    ("Porto", "It is in {}", "Where is it?"),
    ("72", "There are {} pens", "How many pens are there?"),
    ("B", "The answer is {}", OPTIONS),
    ("am Montag", "Der Laden öffnet {}", "Der Laden öffnet wann?"),
    ("Москва", "Это {}", "Какой город?"),
    ("東京", "{}です", "どこですか？"),
    ("กรุงเทพ", "{}", "ที่ไหน"),
    ("Nairobi", "Mji mkuu ni {}", "Mji mkuu ni upi?"),
]
CHANGES = [
    "not {}",
    "un-{}",
    "hardly {}",
    "{} or 9",
    "more than {}",
    "{} million",
    "{}%",
    "-{}",
    "{}?",
    "anything but {}",
    "nicht {}",
    "не {}",
    "{} değil",
    "{}ではない",
    "不是{}",
    "{} 아닙니다",
    "ليس {}",
    "{} नहीं",
    "ไม่ใช่{}",
    "si {}",
    "ez {}",
    "{} இல்லை",
    "~~{}~~",
]


@pytest.mark.parametrize(("value", "sentence", "question"), STATEMENTS)
def test_a_negated_or_hedged_value_gets_no_credit_in_any_language(value, sentence, question):
    assert is_right(value, sentence.format(value), question)
    for change in CHANGES:
        changed = sentence.format(change.format(value))
        assert not is_right(value, changed, question), changed
        assert not is_right(sentence.format(value), changed, question), changed


@seeded
@given(st.lists(st.text("bkqжшγλ", min_size=2), min_size=3, max_size=9, unique=True), st.data())
def test_adding_dropping_replacing_or_moving_a_word_loses_the_credit(words, data):
    new, *words = words
    at = data.draw(st.integers(0, len(words) - 2))
    first, second = words[at : at + 2]
    assert is_right(" ".join(words), f"It is {' '.join(words).upper()}.")
    for pair in ([new, first, second], [first], [second], [first, new], [second, first]):
        assert not is_right(" ".join(words), " ".join([*words[:at], *pair, *words[at + 2 :]]))


@seeded
@given(st.integers(-(10**11), 10**11), st.sampled_from([",.", ".,", " ,", "'.", "٬٫"]))
def test_a_number_counts_whole_and_in_any_notation(cents, separators):
    for other in (cents, cents + 1, -cents, cents * 10, cents % 100_000):
        written = f"{other / 100:,.2f}".translate(str.maketrans(",.", separators))
        assert is_right(str(Fraction(cents, 100)), f"It is {written}.") == (other == cents)


@seeded
@given(*[st.text() | st.text("-019,.#x \\{}()^/√$\n")] * 2)
def test_any_text_matches_itself_and_can_be_compared(expected, other):
    assert is_right(expected, expected)
    for form in ("%s", r"\boxed{%s}"):
        assert judge([form % expected], form % other, other[::2]) in ("right", "wrong", "undecided")


@pytest.mark.parametrize("text", ["9^9^9^9", "10^{-999}", "1/0", "(" * 200, "9" * 9999, "exit()"])
def test_an_expression_beyond_the_bounds_has_no_value(text):
    assert are_equal(text, "0") is None


def test_the_summary_counts_undecided_rows():
    text = answers_text(Answers(9, Score(12, 8, 40, undecided=3)))
    assert text == "8 of 12 taught rows right, 3 undecided (28 more not asked)"
