"""Reads and checks the secret of a cluster, and derives keys from it.

The derivation is a format (docs/internals/formats.md): all versions must get the same keys. No error of this module contains a secret.
"""

from __future__ import annotations

import itertools
import math
import os
import re
from pathlib import Path
from typing import Final

from coterie.transport.errors import SecretError
from coterie.transport.text_files import ascii_text

MIN_BITS: Final = 128
MAX_LENGTH: Final = 4096
SALT: Final = b"coterie secret 1"
_REMEDY: Final = "create one with `coterie secret`"
# Anybody can connect to a port, so a refused peer may be a stranger.
SAME_SECRET: Final = (
    "if both belong to one cluster, give them the same COTERIE_SECRET. Otherwise keep the secrets apart, and check their hosts and ports"
)
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_HEX: Final = re.compile(r"[0-9a-f:-]+|[0-9A-F:-]+")
_RANDOM_UUID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}", re.IGNORECASE)
_SEQUENCES: Final = "01234567890 abcdefghijklmnopqrstuvwxyz qwertyuiop asdfghjkl zxcvbnm"
_MOST_WORDS: Final = 9  # ten random words of a large list have 128 bits
# {letter: the letters that often follow it in English}. These are a quarter of all pairs, but most pairs of a passphrase.
_FOLLOWERS: Final = {
    "a": "bcdgilmnprstvy", "b": "aeloru", "c": "aehiklortu", "d": "aeiou", "e": "acdelmnprstvx", "f": "aeioru", "g": "aehior",
    "h": "aeio", "i": "acdefglmnorstv", "k": "ei", "l": "adeilouy", "m": "aeiopy", "n": "acdegiost", "o": "cdflmnoprstuvw",
    "p": "aelopr", "q": "u", "r": "adeiorsty", "s": "aehiopstuw", "t": "aehiorstuy", "u": "clmnprst", "v": "ei", "w": "aehio", "y": "os",
}  # fmt: skip


def new_secret() -> str:
    """Return a new secret with 256 random bits."""
    return os.urandom(32).hex()  # needs no quotes in a shell or in YAML, and never looks like a flag


def parse_secrets(text: str) -> tuple[str, ...]:
    """Return the secret in `text`, or both secrets of `old,new`.

    Raises:
        SecretError: A secret is missing or too weak.
    """
    if len(text) > MAX_LENGTH:
        raise SecretError(f"has more than {MAX_LENGTH} characters: {_REMEDY}")
    # Split as `Config` splits every list, so that a file and a variable with the same text give the same keys.
    found = [part.strip("\ufeff\"'[]") for part in re.split(r"[,;\s]+", text)]
    found = list(dict.fromkeys(filter(None, found)))  # a template such as "$OLD,$NEW" may leave one empty
    if not found:
        raise SecretError(f"is empty: {_REMEDY}")
    if len(found) > 2:
        raise SecretError(f"has {len(found)} parts between commas or spaces: {_REMEDY}, and rotate it with `old,new`")
    for position, secret in zip(("its first part ", "its second part ") if len(found) > 1 else ("",), found, strict=True):
        if not re.fullmatch(r"[!-~]+", secret):
            raise SecretError(f"{position}contains a character that is not printable ASCII: {_REMEDY}")
        if weakness := _weakness(secret):
            raise SecretError(f"{position}has less than {MIN_BITS} random bits, because {weakness}: {_REMEDY}")
    return tuple(found)


def read_secrets(path: str) -> tuple[str, ...]:
    """Return the secrets in a file. Raises SecretError."""
    try:
        with Path(path).open("rb") as file:
            data = file.read(4 * MAX_LENGTH)
    except OSError as error:
        raise SecretError(f"cannot be read ({error.strerror}): give a file that this process may read") from None
    return parse_secrets(ascii_text(data))


def gossip_key(secret: str) -> bytes:
    """Return the AES-256 key for gossip."""
    return _derive(secret, b"gossip key", 32)


def authority_number(secret: str) -> int:
    """Return the private key of the CA, as a scalar of the curve P-256."""
    # 128 extra bits make the bias of the remainder negligible.
    return int.from_bytes(_derive(secret, b"authority key", 48)) % (_P256_ORDER - 1) + 1


def fingerprint(secret: str) -> str:
    """Return a public name for a secret, which shows whether two nodes have the same."""
    return _derive(secret, b"fingerprint", 4).hex()


def _derive(secret: str, purpose: bytes, length: int) -> bytes:
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), length, SALT, purpose).derive(secret.encode())


def _weakness(secret: str) -> str:
    """Return why a secret can't have `MIN_BITS` random bits, or "".

    No test can prove randomness. This one finds the usual mistakes, and refuses about one in a million random texts of the minimal length.
    Never make it stricter: the nodes of a cluster with such a secret would not start after an upgrade.
    """
    if _RANDOM_UUID.fullmatch(secret):
        return "a UUID has only 122"
    hexadecimal = _HEX.fullmatch(secret) is not None
    text = re.sub("[:-]", "", secret) if hexadecimal else secret.rstrip("=")
    bits = math.log2(10 if text.isdigit() else 16 if hexadecimal else _alphabet(text))
    if len(text) * bits < MIN_BITS:
        return "it is too short"
    if _surprises(text.lower()) * bits < MIN_BITS * 0.6:  # a random text has a few repetitions too
        return "it consists of repetitions or sequences"
    if not hexadecimal and _has_words(text):
        return "it consists of words"
    return ""


def _alphabet(text: str) -> int:
    """Return the size of the alphabet from which a generator has probably drawn."""
    if text != text.lower() and text != text.upper():
        return 64 if re.fullmatch(r"[\w+/-]+", text) else 94
    if text.isalpha():
        return 32 if text.isupper() else 26  # base32 can happen to have no digit
    return 36 if text.isalnum() else 64


def _surprises(text: str) -> int:
    """Count the characters that continue neither a sequence nor an earlier part."""
    known = _SEQUENCES + _SEQUENCES[::-1]
    triples = ((end, text[end - 3 : end]) for end in range(3, len(text) + 1))
    return 2 + sum(triple not in known and triple not in text[: end - 1] for end, triple in triples)


def _has_words(text: str) -> bool:
    """Return whether a text is a few English words, such as a placeholder."""
    words = re.findall(r"[A-Z]{2,}" if text.isupper() else r"[A-Za-z][a-z]+", text)
    letters = "".join(words).lower()
    if not 3 <= len(words) <= _MOST_WORDS or len(letters) < len(re.sub(r"[_.-]|\d+$", "", text)) or len(set(map(len, words))) == 1:
        return False  # generators join groups of one length
    if not all(re.search("[aeiouy]", word.lower()) for word in words) or len(re.findall("[aeiouy]", letters)) <= 0.27 * len(letters):
        return False
    pairs = [pair for word in words for pair in itertools.pairwise(word.lower())]
    usual = sum(second in _FOLLOWERS.get(first, "") for first, second in pairs)
    return usual >= max(13, 0.8 * len(pairs), 0.4 * len(text))  # 0.2.0 accepts all others
