"""TLS files: errors at the start, warnings, and reloading."""

from __future__ import annotations

import datetime
import os
import threading
from pathlib import Path
from typing import Any

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from coterie.transport.errors import TlsFileError
from coterie.transport.tls import Tls, read_files
from coterie.transport.tls_settings import TlsSettings
from tests.support.authority import CLIENT, HOUR, SERVER, Authority, Files, Pair, key_pem, now
from tests.support.waiting import eventually


@pytest.fixture(scope="module")
def authority() -> Authority:
    return Authority()


def refused(settings: TlsSettings, role: str = "node") -> TlsFileError:
    with pytest.raises(TlsFileError) as raised:
        read_files(settings, now(), role)  # type: ignore[arg-type]
    return raised.value


# -- at the start -----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("setting", ["ca", "cert", "key"])
@pytest.mark.parametrize(
    ("content", "expected"), [(None, "cannot be read"), (b"", "PEM"), (b"no certificate\n", "PEM"), (b"x" * (5 << 20), "bytes")]
)
def test_missing_or_invalid_file_is_refused_with_its_name(
    tmp_path: Path, authority: Authority, setting: str, content: bytes | None, expected: str
) -> None:
    files = Files(tmp_path, authority.pem, authority.issue())
    path = getattr(files, setting)
    path.unlink()
    if content is not None:
        path.write_bytes(content)
    error = refused(files.settings)
    assert (error.setting, error.path) == (setting, str(path))
    assert expected in error.remedy


def test_directory_and_unreadable_file_are_refused(tmp_path: Path, authority: Authority) -> None:
    files = Files(tmp_path, authority.pem, authority.issue())
    files.ca.unlink()
    files.ca.mkdir()
    assert "cannot be read: Is a directory" in refused(files.settings).remedy
    if os.geteuid():
        files.key.chmod(0)
        assert "Permission denied" in refused(TlsSettings("", str(files.cert), str(files.key))).remedy


def test_certificate_outside_its_validity_is_refused_with_the_time(tmp_path: Path, authority: Authority) -> None:
    old, early = authority.issue(begins=-3 * HOUR, ends=-HOUR), authority.issue(begins=HOUR, ends=2 * HOUR)
    assert "expired at 20" in refused(Files(tmp_path / "old", authority.pem, old).settings).remedy
    assert "is not valid before 20" in refused(Files(tmp_path / "early", authority.pem, early).settings).remedy
    dead = Authority("dead", -3 * HOUR, -HOUR)
    error = refused(Files(tmp_path / "ca", dead.pem, authority.issue()).settings)
    assert (error.setting, error.remedy[:10]) == ("ca", "expired at")
    read_files(Files(tmp_path / "overlap", dead.pem + authority.pem, authority.issue()).settings, now())  # one of the two is still valid


def test_key_must_match_the_certificate_and_have_no_password(tmp_path: Path, authority: Authority) -> None:
    mine, other = authority.issue(), authority.issue()
    error = refused(Files(tmp_path / "other", authority.pem, Pair(mine.cert, other.key)).settings)
    assert (error.setting, "does not match" in error.remedy) == ("key", True)
    sealed = refused(Files(tmp_path / "sealed", authority.pem, Pair(mine.cert, key_pem(authority.key, b"secret"))).settings)
    assert (sealed.setting, "encrypted" in sealed.remedy) == ("key", True)
    assert mine.key.decode() not in repr(read_files(Files(tmp_path / "good", authority.pem, mine).settings, now()))


def test_certificate_must_allow_its_use_as_server_or_client(tmp_path: Path, authority: Authority) -> None:
    servers, clients = authority.issue(uses=(SERVER,)), authority.issue(uses=(CLIENT,))
    assert "lacks clientAuth" in refused(Files(tmp_path / "s", authority.pem, servers).settings).remedy
    assert "lacks serverAuth" in refused(Files(tmp_path / "c", authority.pem, clients).settings).remedy
    assert "lacks clientAuth" in refused(Files(tmp_path / "s2", authority.pem, servers).settings, "client").remedy
    read_files(Files(tmp_path / "one-way", None, servers).settings, now())
    read_files(Files(tmp_path / "client", authority.pem, clients).settings, now(), "client")
    read_files(Files(tmp_path / "any", authority.pem, authority.issue(uses=())).settings, now())


# -- while it runs ----------------------------------------------------------------------------------------------------------------


class Clock:
    def __init__(self) -> None:
        self.ahead = datetime.timedelta()

    def __call__(self) -> datetime.datetime:
        return now() + self.ahead


def watched(files: Files, clock: Clock | None = None) -> Tls:
    return Tls(files.settings, "n1", watch=False, clock=clock or Clock())


def test_certificate_and_key_are_replaced_together(tmp_path: Path, authority: Authority) -> None:
    files = Files(tmp_path, authority.pem, authority.issue("first"))
    tls = watched(files)
    before = tls.state
    assert not tls.reload()
    second, other = authority.issue("second"), Authority("second CA")
    files.cert.write_bytes(second.cert)  # its key is not there yet
    assert not tls.reload()
    assert tls.state is before
    assert "does not match" in tls.warnings()[0]
    assert tls.counters.snapshot() == {"reloads failed": 1}
    files.key.write_bytes(second.key)
    assert tls.reload()
    assert (tls.state.files.subject, tls.warnings()) == ("CN=second", ())
    assert tls.state.server is not before.server
    files.ca.write_bytes(authority.pem + other.pem)
    assert tls.reload()
    assert tls.state.files.ca == authority.pem + other.pem
    assert tls.counters.snapshot() == {"reloads failed": 1, "reloads": 2}


@pytest.mark.parametrize("half", [b"", b"-----BEGIN CERTIFICATE-----\nMIIB", None])
def test_half_written_file_keeps_the_old_one_in_use(tmp_path: Path, authority: Authority, half: bytes | None) -> None:
    files = Files(tmp_path, authority.pem, authority.issue())
    tls = watched(files)
    before, whole = tls.state, files.ca.read_bytes()
    files.ca.unlink()
    if half is not None:
        files.ca.write_bytes(half)
    for again in (False, True):
        assert not tls.reload(again)
    assert tls.state is before
    assert "the old files remain in use" in tls.warnings()[0] and str(files.ca) in tls.warnings()[0]
    assert tls.counters.snapshot()["reloads failed"] == 2
    files.ca.write_bytes(whole)
    assert not tls.reload()  # the files are the same as those in use
    assert (tls.warnings(), tls.state) == ((), before)


def test_replaced_symbolic_link_counts_as_a_change(tmp_path: Path, authority: Authority) -> None:
    """Kubernetes replaces a mounted secret like that."""
    for number in ("one", "two"):
        Files(tmp_path / number, authority.pem, authority.issue(number))
    link = tmp_path / "now"
    link.symlink_to("one")
    tls = Tls(TlsSettings(str(link / "ca.pem"), str(link / "cert.pem"), str(link / "key.pem")), "n1", watch=False)
    link.unlink()
    link.symlink_to("two")
    assert tls.reload()
    assert tls.state.files.subject == "CN=two"


def test_watching_thread_reloads_changed_files(tmp_path: Path, authority: Authority) -> None:

    files = Files(tmp_path, authority.pem, authority.issue("first"))
    tls = Tls(files.settings, "n1", every=0.02)
    try:
        authority.issue("second").write(files.cert, files.key)
        eventually(lambda: tls.state.files.subject == "CN=second", "the files are read again", within=10)
    finally:
        tls.close()


def test_watching_thread_survives_a_parser_error_and_close_a_hanging_disk(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    from coterie.transport import tls as module

    files = Files(tmp_path, authority.pem, authority.issue("first"))
    monkeypatch.setattr(module, "JOIN_TIMEOUT", 0.1)
    tls = Tls(files.settings, "n1", every=0.02)
    hangs, stands = threading.Event(), threading.Event()

    def odd(*more: Any) -> Any:
        raise RuntimeError("an unknown extension")

    def hanging(*more: Any) -> Any:
        hangs.set()
        stands.wait(10.0)
        return read_files(*more)

    try:
        monkeypatch.setattr(module, "read_files", odd)
        authority.issue("second").write(files.cert, files.key)
        eventually(lambda: any("an unknown extension" in text for text in tls.warnings()), "the error is reported", within=10)
        monkeypatch.setattr(module, "read_files", hanging)
        authority.issue("third").write(files.cert, files.key)
        assert hangs.wait(10.0), "the thread must read the files again"
        tls.close()
        assert not stands.is_set()
    finally:
        stands.set()
        tls.close()


def test_certificate_of_an_unknown_authority_causes_a_warning(tmp_path: Path, authority: Authority) -> None:
    other = Authority("other")
    assert "issued the certificate in" in watched(Files(tmp_path / "1", other.pem, authority.issue())).warnings()[0]
    same_name = Authority()
    assert len(watched(Files(tmp_path / "2", same_name.pem, authority.issue())).warnings()) == 1
    assert watched(Files(tmp_path / "3", other.pem + authority.pem, authority.issue())).warnings() == ()
    leaf = authority.issue()
    assert watched(Files(tmp_path / "4", authority.pem, Pair(leaf.cert + authority.pem, leaf.key))).warnings() == ()
    assert watched(Files(tmp_path / "5", None, leaf)).warnings() == ()


def test_an_authority_that_expires_causes_a_warning_although_its_successor_is_trusted_too(tmp_path: Path) -> None:
    clock, old, new = Clock(), Authority("old", ends=99 * HOUR), Authority("new", ends=900 * HOUR)
    tls = watched(Files(tmp_path / "before", old.pem + new.pem, old.issue(ends=500 * HOUR)), clock)
    assert tls.expiries()["ca"] == pytest.approx((now() + 99 * HOUR).timestamp(), abs=60)
    clock.ahead = 90 * HOUR
    assert ["the CA in" in text for text in tls.warnings()] == [True]
    tls = watched(Files(tmp_path / "after", old.pem + new.pem, new.issue(ends=500 * HOUR)), clock)
    assert tls.expiries()["ca"] == pytest.approx((now() + 900 * HOUR).timestamp(), abs=60)
    assert tls.warnings() == ()


def test_expiring_and_expired_certificates_cause_a_warning(tmp_path: Path) -> None:
    clock = Clock()
    lasting = Authority(ends=300 * 24 * HOUR)
    tls = watched(Files(tmp_path, lasting.pem, lasting.issue(begins=-HOUR, ends=99 * HOUR)), clock)
    assert tls.warnings() == ()
    clock.ahead = 85 * HOUR  # in the last fifth of its validity
    (text,) = tls.warnings()
    assert "TLS of n1: the certificate in" in text and "expires at" in text
    clock.ahead = 100 * HOUR
    assert "expired at" in tls.warnings()[0]
    clock.ahead = 290 * 24 * HOUR
    assert "the CA in" in tls.warnings()[1]
    assert set(tls.expiries()) == {"node", "ca"}
    assert tls.expiries()["node"] == pytest.approx((now() + 99 * HOUR).timestamp(), abs=60)


# -- the whole chain ---------------------------------------------------------------------------------------------------------------

YEAR = 365 * 24 * HOUR


def below(tmp_path: Path, issuer: Authority, ca: bytes | None, intermediates: bytes, clock: Clock | None = None) -> Tls:
    pair = issuer.issue(ends=YEAR)
    return watched(Files(tmp_path, ca, Pair(pair.cert + intermediates, pair.key)), clock or Clock())


@pytest.mark.parametrize("file", ["cert", "ca"])
@pytest.mark.parametrize(
    ("flaw", "expected"),
    [
        ({"uses": (SERVER,)}, "lacks clientAuth"),
        ({"uses": (CLIENT,)}, "lacks serverAuth"),
        ({"is_ca": False}, "may not sign certificates"),
        ({"begins": -2 * HOUR, "ends": -HOUR}, "expired at"),
        ({"begins": HOUR}, "is not valid before"),
        ({"begins": -YEAR, "ends": HOUR}, "expires at"),
    ],
)
def test_a_flaw_of_an_intermediate_is_named_and_the_node_starts(tmp_path: Path, flaw: dict[str, Any], expected: str, file: str) -> None:
    root = Authority(ends=YEAR)
    middle = Authority("services", **{"ends": YEAR, "issuer": root, **flaw})
    tls = below(tmp_path, middle, root.pem + middle.pem * (file == "ca"), middle.pem * (file == "cert"))
    (text,) = tls.warnings()
    assert expected in text and "CN=services" in text and f"{file}.pem" in text


@pytest.mark.parametrize("first", ["root", "upper", "lower"])
def test_the_expiry_of_the_ca_is_the_earliest_of_the_chain(tmp_path: Path, first: str) -> None:
    ends = {"root": YEAR, "upper": YEAR, "lower": YEAR, first: 100 * HOUR}
    root = Authority("root", ends=ends["root"])
    upper = Authority("upper", ends=ends["upper"], issuer=root)
    lower = Authority("lower", ends=ends["lower"], issuer=upper)
    clock = Clock()
    tls = below(tmp_path, lower, upper.pem + root.pem, lower.pem, clock)
    assert tls.expiries()["ca"] == pytest.approx((now() + 100 * HOUR).timestamp(), abs=60)
    assert tls.warnings() == ()
    clock.ahead = 90 * HOUR
    (text,) = tls.warnings()
    assert f"CN={first}" in text and "expires at" in text


def test_certificates_that_no_peer_checks_cause_no_warning(tmp_path: Path) -> None:
    root = Authority(ends=YEAR, uses=(SERVER,))
    middle = Authority("services", ends=YEAR, issuer=root)
    unrelated = Authority("old", -2 * HOUR, -HOUR)
    assert below(tmp_path / "trusted itself", middle, root.pem + middle.pem + unrelated.pem, b"").warnings() == ()
    for_servers = Authority("public", ends=YEAR, issuer=root, uses=(SERVER,))
    assert below(tmp_path / "no client", for_servers, None, for_servers.pem + unrelated.pem).warnings() == ()


def test_a_chain_that_is_longer_than_its_root_allows_causes_a_warning(tmp_path: Path) -> None:
    root = Authority(ends=YEAR, path_length=0)
    middle = Authority("services", ends=YEAR, issuer=root)
    (text,) = below(tmp_path, middle, root.pem, middle.pem).warnings()
    assert "path length constraint exceeded" in text and "cert.pem" in text and "ca.pem" in text


@pytest.mark.parametrize("mutual", [True, False])
def test_a_certificate_for_any_usage_alone_causes_a_warning(tmp_path: Path, authority: Authority, mutual: bool) -> None:
    pair = authority.issue(uses=(ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE,))
    (text,) = watched(Files(tmp_path, authority.pem if mutual else None, pair)).warnings()
    assert "unsuitable certificate purpose" in text and "cert.pem" in text


def test_intermediates_may_come_in_any_order(tmp_path: Path) -> None:
    root = Authority("root", ends=YEAR)
    upper = Authority("upper", ends=YEAR, issuer=root)
    lower = Authority("lower", ends=YEAR, issuer=upper)
    assert below(tmp_path, lower, root.pem, upper.pem + lower.pem).warnings() == ()


def test_a_missing_intermediate_causes_a_warning_although_the_root_is_sent(tmp_path: Path) -> None:
    root = Authority("root", ends=YEAR)
    (text,) = below(tmp_path, Authority("services", ends=YEAR, issuer=root), root.pem, root.pem).warnings()
    assert "issued the certificate in" in text


def test_without_a_ca_every_intermediate_counts_for_the_expiry(tmp_path: Path) -> None:
    upper = Authority("upper", ends=100 * HOUR, issuer=Authority("root", ends=YEAR))
    lower = Authority("lower", ends=YEAR, issuer=upper)
    tls = below(tmp_path, lower, None, lower.pem + upper.pem)
    assert tls.expiries()["ca"] == pytest.approx((now() + 100 * HOUR).timestamp(), abs=60)
