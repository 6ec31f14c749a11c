# ruff: noqa: RUF001 - the letters of other scripts are intended
"""The words that the scoring rules know. The lists are model-written.

Credit depends on the words that are known to be harmless, so an answer with a negation in an
unlisted language is undecided, and not right.
"""

from typing import Final

from murmura.swarm.training.answers.words import words_of


def _set(text: str) -> frozenset[str]:
    return frozenset(words_of(text))


LINKING: Final = tuple(
    _set(f"{words} = ( )")
    for words in (
        "a an the it its s they this that there we you is are was were be has have do does"
        " in on at of by as so thus therefore answer result option final correct total equals"
        " called named known located made written costs",
        "der die das ein eine es sie ist sind war hat gibt in im am also antwort ergebnis lautet kostet",
        "le la les l un une il elle ce c y en a à au de est sont donc réponse résultat coûte",
        "el la los las un una es son está hay tiene en de respuesta resultado cuesta",
        "o a os as um uma é são está há tem em de resposta resultado custa",
        "il lo la le l un una è sono ci ha in a di risposta risultato costa",
        "de het een er is zijn heeft in op antwoord resultaat kost",
        "det den en ett är er i på svaret",
        "to jest są je jsou w v odpowiedź wynik odpověď",
        "это це он она в ответ відповідь результат стоит —",
        "bu cevap",
        "itu ini adalah di jawabannya",
        "đó là ở đáp án",
        "هو هي في الجواب الإجابة",
        "यह वह है हैं में उत्तर",
        "它这這是在有的答案",
        "それはがのですだ答え",
        "정답은는가입니다",
    )
)
"""By language, words that can surround a value without changing it."""

LIMITING: Final = _set(
    "no not t never cannot none neither nor without except unless or but if than before after"
    " over under above below almost maybe perhaps wrong incorrect false"
    " nein nicht kein keine keinen nie ohne außer oder aber vor nach falsch"
    " non ne pas jamais sans sauf ou mais avant après faux nunca sin o pero antes después"
    " não sem depois mai senza prima dopo nee niet geen nej inte ikke ei nem nu není lub δεν"
    " нет не ні без кроме или до после hayır değil yok veya tidak bukan atau không hoặc"
    " لا ليس لم لن غير أو نیست לא אין नहीं न या 不没沒无無非未否或前后後 なずせ 안않못없아"
)
"""Negations, alternatives and comparisons."""

CHOICES: Final = _set(
    "a b c d e f g h i j yes no true false ja nein nee nej oui non sí sì sim não tak nie"
    " да нет так ні evet hayır نعم لا हाँ नहीं 是 否"
)
ARTICLES: Final = _set("a an the")
DEFINITE_ARTICLES: Final = _set("the der die das le la les l de het")
PRONOUNS: Final = _set("it they er sie es il elle ils elles het ze")
CURRENCIES: Final = _set("$ € £ ¥ ₹")
UNITS: Final = {
    "mm": "millim|毫米",
    "cm": "[cz]ent[ií]m|厘米",
    "m": "m[eè]t(?:er|re|ro)|(?<![毫厘千])米",
    "km": "kil[oó]m|千米|公里",
    "ft": "foot|feet",
    "inches": "inch",
    "miles": "mile",
    "mg": "millig|毫克",
    "g": "gram|(?<![毫千])克",
    "kg": "kilog|千克|公斤",
    "lb": "pound",
    "ml": "millil|毫升",
    "L": "lit(?:er|re|ro)|(?<!毫)升",
    "sec": "se[ckg][ou]nd|秒",
    "min": "minut|分钟",
    "h": "hour|hora|heure|stunde|小时",
    "°C": "celsius",
    "°F": "fahrenheit",
}
"""Symbol -> a pattern for the start of its names."""
