"""Lines that a log has to keep, and a key that it has to lose."""

from __future__ import annotations

import base64
import random
import textwrap

#: Random bytes in the form of a private key, with a short last line.
KEY = [
    "-----BEGIN PRIVATE KEY-----",
    *textwrap.wrap(base64.b64encode(random.Random(0).randbytes(250)).decode(), 64),
    "-----END PRIVATE KEY-----",
]
ORDINARY_LINES = [
    "could not read secret: permission denied",
    "passed=41 failed=0 key=user:7 token=expired password=*** DB_PASS=unset",
    "11:00:00Z|INFO|bob@example.com",
    "GET https://example.com/search?q=shoes&page=2 200",
    "http://web:8080/users/bob@example.com http://web:8080?to=bob@example.com",
    "http://web:8080|bob@example.com http://[::1]:80/a@b",
    "ssh://git@example.com:shop/app@v1 docker://shop:1.0@sha256:0123abcd",
    "request 0b0e6f3a-1111-4222-8333-444455556666 has the digest " + "aB3+" * 10 + "aB3=",
    'exec: "sh -c date": not found; mysql -p shop',
    "\tat Main.run(Main.java:7)  ",
    "1\u00a0000\u202f€ \u200fשלם\u200e می\u200cشد 👩\u200d💻 \ue000 \u00ad \ufeff",
]
_ALPHABETS = (
    "".join(map(chr, range(0x20, 0x7F))),
    "äöüßéèñłőç\u00a0\u0301",
    "абвгдежзийклмнопЯЮЭ ",
    "αβγδεζηθΩ ",
    "אבגדהוזחט\u200f ",
    "ابتثجحخدذ\u200c\u061c ",
    "कखगघङािी्\u200d ",
    "กขคงจิี่้",
    "東京都大阪あいうアイウ。\u3000",
    "한국어서울 ",
    "😀👩💻🇺🇦\u200d\ufe0f\t",
)


def seeded_lines(seed: int, count: int) -> list[str]:
    """Return lines that each mix three scripts."""
    generator = random.Random(seed)
    lines = []
    for _ in range(count):
        characters = "".join(generator.sample(_ALPHABETS, 3))
        lines.append("".join(generator.choices(characters, k=generator.randint(1, 120))))
    return lines
