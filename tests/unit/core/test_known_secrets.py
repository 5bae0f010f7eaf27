"""Known secrets are masked in every form that a program prints, and other text stays readable."""

from __future__ import annotations

import json

import pytest

from nodeagent.core.known_secrets import KnownSecrets, secrets_in_variable

KEY = "-----BEGIN KEY-----\nMIIEvQIBADANBgkqhkiG9w0B\nAQEFAASCBKcwggSjAgEAAoIB\n-----END KEY-----\n"


def masked(secret: str, text: str) -> str:
    known = KnownSecrets()
    known.add([secret])
    known.add_public(["shop_web"])
    return known.masked(text).replace("[redacted]", "█")


@pytest.mark.parametrize(
    ("secret", "text", "expected"),
    [
        ("swordfish\n", "login with swordfish failed", "login with █ failed"),
        (
            "Tiger#Lily77",
            'parse "postgres://app:Tiger": invalid port ":Tiger" after host',
            'parse "postgres://app:█": invalid port ":█" after host',
        ),
        ("Tiger@Lily77", "lookup lily77@db: no such host", "lookup █@db: no such host"),
        ("Tiger/Lily77", "no database Lily77@db/app", "no database █@db/app"),
        ("ab#cdefgh", "\"pg://app:ab\": port 'ab' in ab", "\"pg://app:█\": port '█' in ab"),
        ("12#cdefgh", '"pg://app:12" after 12 s', '"pg://app:█" after 12 s'),
        ("a/b c&d?", "a%2Fb%20c%26d%3F a%2fb+c%26d%3f a/b%20c%26d%3F", "█ █ █"),
        ("Tiger%23Lily77", "as Tiger#Lily77", "as █"),
        ('a"b\\c<é', r"a\"b\\c<é a\"b\\c\u003c\u00e9", "█ █"),
        ("it's-a", "'it'\\''s-a' 'it''s-a'", "'█' '█'"),
        ("swordfish", "c3dvcmRmaXNo", "█"),
        ("swordfish", "\x1b[1mswordfish\x1b[0m", "\x1b[1m█\x1b[0m"),
        ("horse in a stable", "is horse in\n    a stable; a stable", "is █; a stable"),
        ("0a1b2c3d4e5f6a7b", "x0a1b2c3d4e5f6a7bx, cut: 0a1b2c3…", "x█x, cut: █…"),
        ("admin\nhunter2\n", "admin has hunter2", "admin has █"),
        (KEY, "bad line AQEFAASCBKcwggSjAgEAAoIB", "bad line █"),
        ('{"type": "account", "password": "swordfish"}', "account swordfish", "account █"),
        ("mysql://orders:swordfish@tables/x", "orders: swordfish tables", "orders: █ tables"),
        ("postgres", "postgres://postgres:postgres@db", "postgres://postgres:█@db"),
        ("shop", "rollback demo shop; password=shop", "rollback demo shop; password=█"),
    ],
)
def test_a_secret_is_masked(secret: str, text: str, expected: str) -> None:
    assert masked(secret, text) == expected


@pytest.mark.parametrize(
    "secret",
    ["1", "true", "production", "5432", "web", "production#x9Lq", "Listen", "", "#", "\n"],
)
def test_ordinary_words_stay(secret: str) -> None:
    text = 'shop_web: 1 listener on http://db:5432/ in "production"... secret=true, "1" #2'
    assert masked(secret, text) == text


@pytest.mark.parametrize("secret", ["stack", 'a"bcd\\', "stack#9"])
def test_json_stays_valid_and_keeps_its_keys(secret: str) -> None:
    assert json.loads(masked(secret, json.dumps({"stack": secret}, indent=2))) == {"stack": "█"}


@pytest.mark.parametrize(
    ("variable", "secrets"),
    [
        *((f"{name}=hush", {"hush"}) for name in ("PW", "DB_PASS", "PGPASSWORD", "apiKey")),
        ("STRIPE=sk_live_4eC39HqLyjWDarjtT1zd", {"sk_live_4eC39HqLyjWDarjtT1zd"}),
        ("DATABASE_URL=postgres://app:a/b#c@d@db/app", {"a/b#c@d"}),
        ("DSN=host=db password=hush", {"hush"}),
        ("PASSWORD_FILE=/run/secrets/db", set()),
        ("TLS_KEY=/etc/tls/key.pem", set()),
        ("KEYCLOAK_REALM=customers", set()),
        ("TOKEN_TTL=86400000", set()),
        ("TOKEN_URL=https://login:8443/token", set()),
        ("GIT_SHA=94270d71a4b70f2860d45712c", set()),
        ("PWD=/srv", set()),
    ],
)
def test_which_values_are_secrets(variable: str, secrets: set[str]) -> None:
    assert set(secrets_in_variable(*variable.split("=", 1))) == secrets
