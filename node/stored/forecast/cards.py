"""The memory and the estimated training speed of common GPUs.

No speed is measured. Each is 30 to 45% of the vendor's peak for dense 16-bit products with 32-bit
sums, and less for cards that their power or their memory limits, such as the T4 and the L4. Speeds
in float32 are the same share of the peak without tensor cores.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final, Literal


@dataclass(frozen=True, slots=True)
class Card:
    name: str
    gigabytes: int
    """Of its most common variant."""
    tflops: float
    gb_s: float = 600.0
    """The vendor's memory bandwidth."""
    products: Literal["bfloat16", "float16", "float32"] = "bfloat16"
    float32_tflops: float | None = None
    """For a card whose products are in float16: its speed in a run that cannot use them."""

    @property
    def key(self) -> str:
        """The word that identifies it, such as `4090`."""
        return self.name.split()[-1]


CARDS: Final = (
    Card("GTX 1060", 6, 2, 192, "float32"),
    Card("GTX 1070", 8, 3, 256, "float32"),
    Card("GTX 1080", 8, 4, 320, "float32"),
    Card("GTX 1650", 4, 1.5, 128, "float32"),
    Card("GTX 1660", 6, 2.5, 192, "float32"),
    Card("RTX 2060", 6, 9, 336, "float16", 3),
    Card("RTX 2070", 8, 11, 448, "float16", 3.5),
    Card("RTX 2080", 8, 14, 448, "float16", 4.5),
    Card("RTX 3050", 8, 7, 224),
    Card("RTX 3060", 12, 11, 360),
    Card("RTX 3070", 8, 17, 448),
    Card("RTX 3080", 10, 24, 760),
    Card("RTX 3090", 24, 28, 936),
    Card("RTX 4060", 8, 12, 272),
    Card("RTX 4070", 12, 22, 504),
    Card("RTX 4080", 16, 34, 717),
    Card("RTX 4090", 24, 50, 1008),
    Card("RTX 5060", 8, 15, 448),
    Card("RTX 5070", 12, 24, 672),
    Card("RTX 5080", 16, 40, 960),
    Card("RTX 5090", 32, 70, 1792),
    Card("RTX A6000", 48, 45, 768),
    Card("P100", 16, 4, 732, "float32"),
    Card("T4", 15, 8, 320, "float16", 2.5),
    Card("V100", 16, 35, 900, "float16", 7),
    Card("L4", 22, 20, 300),
    Card("A10", 22, 28, 600),
    Card("A10G", 22, 25, 600),
    Card("L40S", 45, 70, 864),
    Card("A100", 40, 100, 1555),
    Card("H100", 80, 250, 2000),
)
LAPTOP_CARDS: Final = {
    number: Card(f"RTX {number} Laptop", gigabytes, tflops, gb_s)
    for number, gigabytes, tflops, gb_s in (
        ("3050", 4, 4.5, 192),
        ("3060", 6, 9, 336),
        ("3070", 8, 12, 448),
        ("3080", 8, 15, 448),
        ("4050", 6, 8, 192),
        ("4060", 8, 10, 256),
        ("4070", 8, 14, 256),
        ("4080", 12, 23, 432),
        ("4090", 16, 29, 576),
        ("5060", 8, 11, 384),
        ("5070", 8, 14, 384),
        ("5080", 16, 26, 896),
        ("5090", 24, 32, 896),
    )
}
"""Most are smaller chips than the desktop cards with their numbers."""
_LAPTOP_SHARE: Final = 0.7
"""Earlier laptops have the desktop card's chip, with less power."""


def card_named(name: str) -> Card | None:
    """Find a card by the name that its driver or a user gives it. Ti and Super count as their base."""
    words = re.findall(r"[A-Z0-9]+", re.sub("[GR]TX|TI|SUPER", " ", name.upper()))
    card = next((card for card in CARDS if card.key in words), None)
    if not re.search("LAPTOP|MOBILE|MAX-?Q", name.upper()):
        return card
    if known := next(filter(None, map(LAPTOP_CARDS.get, words)), None):
        return known
    return card and replace(
        card,
        name=f"{card.name} Laptop",
        tflops=_LAPTOP_SHARE * card.tflops,
        float32_tflops=card.float32_tflops and _LAPTOP_SHARE * card.float32_tflops,
    )
