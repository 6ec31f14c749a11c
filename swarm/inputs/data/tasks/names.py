"""What a column's name suggests. Each pattern matches a whole name, as `key_of` returns it."""

from __future__ import annotations

import re
from typing import Final

from murmura.swarm.inputs.data.examples.layout import key_of

IDENTIFIER: Final = re.compile(r".*id[sx]?\d?|ind(ex)?|unnamed\d*")
METADATA: Final = re.compile(
    r".*(url|link|path|filename|(?<!candi)date|timestamp|timezone|hash|split|confidence|created)"
    r"|(created|updated).*|time|year|user(name)?|licen[cs]e|meta(data)?|dump|version|.*count"
    r"|authors?|lang(uage)?|domain|.*location|.+score"
)
RATING: Final = re.compile(
    r"(chosen|rejected|winner|preference|preferred|better).*|(score|rating)[ab01]|helpfulness|reward"
)
ORIGIN: Final = re.compile(r"title|headline|(data)?source|dataset|generator|model")
GROUPING: Final = re.compile(r"(sub)?categor(y|ies)|topic|tags?|.*type|level|difficulty")
"""Beside a question and its answer, these only sort the rows."""
COMMENTARY: Final = re.compile(
    r"(exp|.*(expl(anation)?|rationale|equation|solution|distractor))s?\d?"
)
REMARK: Final = re.compile(r".*(answer|comment|note)s?\d?")
"""Commentary on an answer, but the very text that a label describes."""

LABEL: Final = re.compile(
    r"(gold|coarse)?labels?(text|name|id)?s?|class(es|index)?|(sentiment|intent|emotion)s?"
    r"|polarity|stance"
)
SUMMARY: Final = re.compile("summary|highlights|abstract|tldr")
TARGETS: Final = (
    re.compile("labels?(text|name)s?"),
    LABEL,
    SUMMARY,
    re.compile("(target|output|answer|translated)(text|sentence)?|tgt|translation"),
    re.compile("(correct|best|gold|final)(answer|option|choice)?|answerkey|cop|sql"),
)
"""In order of preference."""
PERHAPS_LABEL: Final = re.compile(
    "category|categories|topics?|rating|stars|tags?|.+(labels?|sentiment|class)"
)
PERHAPS_ANSWER: Final = re.compile(".*(answer|solution|response|reply|output|summary)s?")
WRONG: Final = re.compile(".*(wrong|incorrect|false|bad|hallucinated|rejected|distractor).*")
INPUT: Final = re.compile(r"text|question|query|prompt|instruction|input|premise|hypothesis")
CONTEXT: Final = re.compile(
    r"dialog(ue)?|body|article|story|paragraphs?|documents?|premise|(sql)?(context|schema)|table|text|content"
)
OPTIONS: Final = re.compile("choices|options|endings")
OPTION: Final = re.compile(r"(?:option|opt?|choice|answer|ending|sol)([a-j\d])|([a-j])")
LANGUAGE: Final = re.compile(
    r"(translation\.)[a-z]{2,7}|en|de|fr|es|pt|it|nl|pl|cs|ru|uk|tr|ar|hi|zh|ja|ko|vi|english|german"
    r"|french|spanish|portuguese|italian|dutch|russian|turkish|arabic|hindi|chinese|japanese|korean"
)
TRANSLATION: Final = re.compile("(translat(ed|ion)|tgt)(text|sentence)?")
SOURCE: Final = re.compile("(source|src)(text|sentence)?")


def is_named(name: str, *patterns: re.Pattern[str]) -> bool:
    key = key_of(name)
    return any(pattern.fullmatch(key) for pattern in patterns)
