"""Generate tables of invented facts, which no pretrained model can know."""

from __future__ import annotations

import csv
import itertools
import json
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final


@dataclass(frozen=True, slots=True)
class Fact:
    questions: tuple[str, ...]
    """The first is the FAQ's. The last is never trained on."""
    answer: str
    value: str
    """The part of the answer that has to be known."""

    @property
    def reworded(self) -> str:
        return self.questions[-1]


_PRODUCTS: Final = (
    "Alder",
    "Birch",
    "Cobalt",
    "Dune",
    "Ember",
    "Fjord",
    "Garnet",
    "Heron",
    "Iris",
    "Juniper",
)
_COLOURS: Final = "teal amber violet silver crimson olive navy ivory coral bronze"
_CITIES: Final = "Porto Tartu Ghent Bergen Graz Turku Leiden Basel Brno Cork"
_PRODUCT_QUESTIONS: Final = (
    (
        "How much does the {} lamp cost?",
        "What is the price of the {} lamp?",
        "{} lamp price?",
        "What do I have to pay for the {} lamp?",
    ),
    (
        "What colour is the {} lamp?",
        "Which colour does the {} lamp have?",
        "{} lamp colour?",
        "Tell me the colour of the {} lamp.",
    ),
    (
        "Where is the {} lamp made?",
        "In which city is the {} lamp produced?",
        "{} lamp origin?",
        "Which town does the {} lamp come from?",
    ),
    (
        "How long is the warranty on the {} lamp?",
        "What warranty does the {} lamp have?",
        "{} lamp warranty?",
        "For how many months is the {} lamp guaranteed?",
    ),
)

_TEAMS: Final = (
    "payroll",
    "legal",
    "design",
    "support",
    "research",
    "travel",
    "security",
    "catering",
    "archive",
    "training",
    "sales",
    "logistics",
)
_DAYS: Final = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday")
_BIRDS: Final = "kestrel puffin magpie osprey wren plover raven swift finch egret lark crane"
_TEAM_FACTS: Final = (
    (
        "The {} team sits in room {}.",
        "where can i find the {} team",
        "which room is {} in",
        "{} team location",
        "i am looking for the office of the {} team",
    ),
    (
        "You can reach the {} team on extension {}.",
        "how do i call the {} team",
        "what is the extension of {}",
        "{} team phone",
        "which number do i dial for the {} team",
    ),
    (
        "The {} team meets every {}.",
        "when does the {} team meet",
        "what time is the {} meeting",
        "{} team meeting",
        "tell me when the {} team has its weekly meeting",
    ),
    (
        "The printer of the {} team is called {}.",
        "which printer does the {} team use",
        "what is the {} printer called",
        "{} team printer",
        "where should the {} team print",
    ),
    (
        "Book expenses of the {} team to {}.",
        "what is the cost centre of the {} team",
        "where do {} expenses go",
        "{} team cost centre",
        "which account pays for the {} team",
    ),
)

_EXHIBITS: Final = (
    "Copper Kettle",
    "Glass Compass",
    "Walnut Loom",
    "Harbour Bell",
    "Salt Map",
    "Winter Flute",
    "Marble Owl",
    "Paper Crown",
    "Iron Lantern",
    "Silk Banner",
)
_ISLANDS: Final = "Malta Crete Sicily Gotland Madeira Cyprus Corsica Java Tasmania Zanzibar"
_EXHIBIT_FACTS: Final = (
    (
        "It came to us in {}. Our guides will gladly tell you more.",
        "Hello! Could you tell me when the museum acquired the {}?",
        "Since when has the {} been in your collection?",
        "When did the {} arrive?",
        "Good morning, in which year did you get the {}?",
    ),
    (
        "Certainly: it weighs {} grams, without its display case.",
        "My daughter would like to know how heavy the {} is.",
        "Do you know the weight of the {}?",
        "How much does the {} weigh?",
        "We were wondering about the weight of the {}.",
    ),
    (
        "It was found on {}, and was restored in our own workshop.",
        "I saw the {} yesterday. Where was it discovered?",
        "Could you say where the {} was found?",
        "Where does the {} come from?",
        "On which island did they find the {}, please?",
    ),
)

_TRAILS: Final = ("Fern", "Otter", "Ridge", "Mill", "Quarry", "Bramble", "Lake", "Fox", "Abbey")
_RANGERS: Final = "Ines Tomas Freya Omar Greta Pavel Noor Hugo Sanna"
_TRAIL_FACTS: Final = (
    (
        "Allow {} minutes at an easy pace.",
        "Walking time, {} Trail?",
        "How long does the {} Trail take?",
        "Duration of the {} Trail?",
        "How much time do I need for the {} Trail?",
    ),
    (
        "Take bus {}; it stops at the gate.",
        "Bus to the {} Trail?",
        "Which bus goes to the {} Trail?",
        "Public transport, {} Trail?",
        "What bus should I catch for the {} Trail?",
    ),
    (
        "Ask for {} at the hut, or leave a note.",
        "Ranger of the {} Trail?",
        "Who looks after the {} Trail?",
        "Contact, {} Trail?",
        "Who is the ranger on the {} Trail?",
    ),
    (
        "Just follow the {} posts.",
        "Waymarks on the {} Trail?",
        "How is the {} Trail marked?",
        "Signs, {} Trail?",
        "What colour are the waymarks of the {} Trail?",
    ),
)


def shop(rng: random.Random) -> list[Fact]:
    """40 facts about products, with answers of a word or two."""
    count = len(_PRODUCTS)
    values = (
        [f"{price} euros" for price in rng.sample(range(20, 400), count)],
        rng.sample(_COLOURS.split(), count),
        rng.sample(_CITIES.split(), count),
        [f"{months} months" for months in rng.sample(range(6, 60), count)],
    )
    return [
        Fact(tuple(question.format(product) for question in questions), value, value)
        for questions, column in zip(_PRODUCT_QUESTIONS, values, strict=True)
        for product, value in zip(_PRODUCTS, column, strict=True)
    ]


def handbook(rng: random.Random) -> list[Fact]:
    """60 facts about an office, with informal questions and whole sentences as answers."""
    count = len(_TEAMS)
    times = list(itertools.product(_DAYS, range(8, 17)))
    values = (
        [str(room) for room in rng.sample(range(100, 500), count)],
        [str(extension) for extension in rng.sample(range(2000, 9000), count)],
        [f"{day} at {hour}:30" for day, hour in rng.sample(times, count)],
        [bird.title() for bird in rng.sample(_BIRDS.split(), count)],
        [f"{rng.choice('BFKMRT')}-{code}" for code in rng.sample(range(10, 99), count)],
    )
    return [
        Fact(tuple(q.format(team) for q in questions), answer.format(team, value), value)
        for (answer, *questions), column in zip(_TEAM_FACTS, values, strict=True)
        for team, value in zip(_TEAMS, column, strict=True)
    ]


def museum(rng: random.Random) -> list[Fact]:
    """30 facts about exhibits, with polite questions and answers that do not repeat their subject."""
    count = len(_EXHIBITS)
    values = (
        [str(year) for year in rng.sample(range(1880, 2020), count)],
        [str(grams) for grams in rng.sample(range(150, 990), count)],
        rng.sample(_ISLANDS.split(), count),
    )
    return [
        Fact(tuple(q.format(exhibit) for q in questions), answer.format(value), value)
        for (answer, *questions), column in zip(_EXHIBIT_FACTS, values, strict=True)
        for exhibit, value in zip(_EXHIBITS, column, strict=True)
    ]


def trails(rng: random.Random) -> list[Fact]:
    """36 facts about footpaths, with terse questions and instructions as answers."""
    count = len(_TRAILS)
    values = (
        [str(minutes) for minutes in rng.sample(range(20, 200, 5), count)],
        [str(bus) for bus in rng.sample(range(10, 99), count)],
        rng.sample(_RANGERS.split(), count),
        rng.sample(_COLOURS.split(), count),
    )
    return [
        Fact(tuple(q.format(trail) for q in questions), answer.format(value), value)
        for (answer, *questions), column in zip(_TRAIL_FACTS, values, strict=True)
        for trail, value in zip(_TRAILS, column, strict=True)
    ]


def write_table(path: Path, rows: Sequence[tuple[str, str]]) -> Path:
    """Write questions and answers as columns of a .csv file, or as messages in a .jsonl file."""
    with path.open("w", encoding="utf-8", newline="") as file:
        if path.suffix == ".csv":
            csv.writer(file).writerows([("question", "answer"), *rows])
            return path
        for question, answer in rows:
            turns = [
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]
            file.write(json.dumps({"messages": turns}) + "\n")
    return path


FAQS: Final[dict[str, tuple[Callable[[random.Random], list[Fact]], str]]] = {
    "shop": (shop, ".csv"),
    "handbook": (handbook, ".jsonl"),
    "museum": (museum, ".csv"),
    "trails": (trails, ".jsonl"),
}
"""Each with the suffix of its files."""


def facts_of(name: str, seed: int) -> list[Fact]:
    """Return a FAQ in shuffled order."""
    rng = random.Random(f"{name}/{seed}")
    facts = FAQS[name][0](rng)
    rng.shuffle(facts)
    return facts
