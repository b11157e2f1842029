"""Settings, schedules and files mean what their author wrote."""

from __future__ import annotations

import enum
from datetime import UTC, timedelta, timezone
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from coterie import Config, ConfigError, InvalidRequest
from coterie.actors.config import open_tls
from coterie.actors.membership.discovery import FileSeeds
from coterie.actors.messages import Retention
from coterie.actors.runtime.arguments import warn_once
from coterie.cli import variables
from coterie.cli.choice import Choice
from coterie.cli.run import ignored_variables
from coterie.cli.tls import make_files
from coterie.node.maintenance.configuration import parse_peers
from coterie.state.jobs.schedules import cron, parse
from coterie.transport import logs
from coterie.transport.tokens import Role, TokenFile, TokenFileError, line_of, read_token


class Name(str, enum.Enum):  # noqa: UP042 - `str()` of this kind of enum is not its text
    PROD = "prod"


@pytest.fixture
def warnings(caplog):
    warn_once.cache_clear()

    def logged():
        logs.backlog.drain(10)
        return "\n".join(caplog.messages)

    return logged


# -- settings ---------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "written", "meant"),
    [
        ("node_id", Name.PROD, "prod"),
        ("node_id", "n1\r\n", "n1"),
        ("dead_letter_topic", Name.PROD, "prod"),
        ("cluster_name", '"prod" ', "prod"),
        ("data_dir", "~/data", "/home/me/data"),
        ("data_dir", Path("~/data"), "/home/me/data"),
        ("data_dir", "${HOME}/data", "/home/me/data"),
        ("data_dir", "'/srv/my data'\r", "/srv/my data"),
        ("mgmt_addr", " 127.0.0.1:80\n", "127.0.0.1:80"),
        ("mgmt_addr", ("::1", 80), "[::1]:80"),
        ("mgmt_proto", "GRPC", "grpc"),
        ("seeds_csv", "a:1 b:2", "a:1,b:2"),
        ("seeds_csv", "a:1\r\nb:2;[::1]:3\n", "a:1,b:2,[::1]:3"),
        ("seeds_csv", '["a:1", "b:2"]', "a:1,b:2"),
        ("seeds_csv", ["a:1", ("b", 2)], "a:1,b:2"),
        ("gossip_key", ["00" * 16, "11" * 16], f"{'00' * 16},{'11' * 16}"),
        ("bootstrap", "false", False),
        ("bootstrap", "Yes", True),
        ("bootstrap", 1, True),
        ("dns_port", "7000", 7000),
        ("retain_records", 1e6, 1_000_000),
        ("retain_bytes", "512MB", 512_000_000),
        ("retain_bytes", "1.5 GiB", 3 << 29),
        ("retain_bytes", "512Mi", 512 << 20),
        ("max_payload", "2048", 2048),
        ("trailing_age", "3600", 3600.0),
        ("retain_age", "7d", 604800.0),
    ],
)
def test_a_setting_means_what_was_written(monkeypatch, field, written, meant):
    monkeypatch.setenv("HOME", "/home/me")
    value = getattr(Config(**{"node_id": "n1", field: written}), field)
    assert (value, type(value)) == (meant, type(meant))


@pytest.mark.parametrize(
    ("field", "written", "remedy"),
    [
        ("mgmt_addr", "http://127.0.0.1:80", "is a URL: remove 'http://'"),
        ("mgmt_addr", "a:1, b:2", "is a list"),
        ("retain_bytes", "512m", "512MB for powers of 1000, or 512MiB"),
        ("retain_age", "5M", "minutes or months"),
        ("tls_verify_ids", "", "True or False"),
        ("retain_topics", "audit: recods=5\nlogs.*: records=10", "a pattern, a colon and limits"),
        ("retain_topics", "audit: records=5 byts=3 logs.*: records=10", "a pattern, a colon and limits"),
    ],
)
def test_an_ambiguous_setting_is_refused_with_its_remedy(field, written, remedy):
    with pytest.raises(ConfigError, match=remedy):
        Config(node_id="n1", **{field: written})


def test_a_directory_that_has_the_literal_name_stays_in_use(tmp_path, monkeypatch, warnings):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "~" / "data").mkdir(parents=True)
    assert Config(node_id="n1", data_dir="~/data").data_dir == "~/data"
    assert "'~/data' exists exactly as written" in warnings()


def test_a_variable_that_sets_nothing_gets_a_warning():
    names = ("COTERIE_DATA_DIR", "COTERIE_BOOTSRAP", "COTERIE_MAX_PAYLOAD", "COTERIE_ID", "COTERIE_ADDR", "COTERIE_SERVICE_HOST", "HOME")
    names += ("COTERIE_CACHESIZE", "COTERIE_DEVELOPMENT", "COTERIE_ON_LEADER_CHANGE")
    assert ignored_variables(dict.fromkeys(names, "1"), variables()) == [
        "COTERIE_BOOTSRAP is ignored: use COTERIE_BOOTSTRAP",
        "COTERIE_CACHESIZE is ignored: use COTERIE_CACHE_SIZE",
        "COTERIE_DATA_DIR is ignored: use COTERIE_DATA",
        "COTERIE_ON_LEADER_CHANGE is ignored: only `Config` in Python has the setting on_leader_change",
    ]


def test_spaces_stay_in_an_id_that_a_directory_may_have_stored(warnings):
    assert Config(node_id="n1 ").node_id == "n1 "
    assert "around 'n1 ' are part of the name" in warnings()


@pytest.mark.parametrize(
    "written",
    [
        *(f"audit: records=5 bytes=1kB{between}my logs.*: age=1h 30m" for between in (";", "\n", "\r\n", ", ", " ", "  # note\n")),
        "audit:\n  records = 5,\n  size = 1 kB\n'my logs.*':\n  age=90 min\n",
        ["audit: records=5 bytes=1000", Retention("my logs.*", age="90m")],
        {"audit": {"records": 5, "size": "1kB"}, "my logs.*": {"age": timedelta(minutes=90)}},
    ],
)
def test_retention_rules_are_told_apart(written):
    rules = Config(node_id="n1", retain_topics=written).retention_rules()
    assert rules == (Retention("audit", 5, 1000), Retention("my logs.*", age="5400s"))


# -- schedules --------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "stored"),
    [
        ("@daily", "0 0 * * *"),
        ("@Weekly", "0 0 * * 0"),
        ("0 12 ? * MON", "0 12 * * MON"),
        ("0 12 1 * ?", "0 12 1 * *"),
        ("0 8 * * MON-SUN", "0 8 * * 1,2,3,4,5,6,0"),
        ("0 8 * * sat-sun", "0 8 * * 6,0"),
        ("0 8 * * Friday-Monday", "0 8 * * 5,6,0,1"),
        ("0 8 * * 7-2", "0 8 * * 0,1,2"),
        ("0 22-2/2 * November-feb *", "0 22,0,2 * 11,12,1,2 *"),
        ("0, 30 8 * * *", "0,30 8 * * *"),
        ("5-5/2 * * * *", "5 * * * *"),
        ("00 8 L Jan-Mar MON-FRI", "00 8 L Jan-Mar MON-FRI"),
    ],
)
def test_a_cron_expression_is_stored_in_the_spelling_that_all_versions_read(written, stored):
    assert cron(written) == f"cron {stored} UTC"


@pytest.mark.parametrize(
    ("written", "remedy"), [("@every 5m", "every='5m'"), ("TZ=Asia/Tehran @daily", "tz='Asia/Tehran'"), ("@reboot", "@daily")]
)
def test_another_dialect_is_refused_with_the_way_to_write_it(written, remedy):
    with pytest.raises(InvalidRequest, match=remedy):
        cron(written)


def test_a_step_beyond_its_field_is_refused_unless_its_timer_is_stored():
    cron("*/60 */24 * * *")
    with pytest.raises(InvalidRequest, match="would not run every 90 minutes; use every="):
        cron("*/90 * * * *")
    with pytest.raises(InvalidRequest, match="every 36 hours"):
        cron("0 1,2-20/36 * * *")
    assert cron("*/90 * * * *", is_stored=True) == "cron */90 * * * * UTC"
    assert parse("cron */90 * * * * UTC").after(0) == 3_600_000


@pytest.mark.parametrize(
    ("tz", "name"),
    [(ZoneInfo("Europe/Berlin"), "Europe/Berlin"), (UTC, "UTC"), ("utc", "UTC"), (timezone(timedelta(hours=2)), "Etc/GMT-2")],
)
def test_a_time_zone_may_be_an_object(tz, name):
    assert cron("0 3 * * *", tz) == f"cron 0 3 * * * {name}"


# -- files ------------------------------------------------------------------------------------------------------------------------

SAVED = {
    "utf-8": lambda text: text.encode(),
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-be"),
    "utf-32": lambda text: text.encode("utf-32"),
    "windows-1252": lambda text: text.encode("cp1252") + b"\x1a",
    "carriage returns": lambda text: text.replace("\n", "\r").encode(),
    "pasted": lambda text: text.replace("\n", "\xa0\n  ").encode(),
}


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_files_are_read_however_they_were_saved(tmp_path, save):
    made = make_files(tmp_path, ["n1"], [])
    paths = dict(zip(("tls_ca", "tls_cert", "tls_key"), (made.ca, *made.nodes["n1"]), strict=True))
    before = [path.read_bytes() for path in paths.values()]
    for path in paths.values():
        path.write_bytes(save(f"# für Tests\n{path.read_text()}"))
    tls = open_tls(Config(node_id="n1", tls_enable=True, **paths))
    tls.close()
    assert [tls.state.files.ca, tls.state.files.chain, tls.state.files.key] == before

    file = tmp_path / "file"
    file.touch(0o600)
    file.write_bytes(save("# Büro\na:1\nb:2 c:3\n"))
    assert FileSeeds(str(file), "", 1).find() == FileSeeds("", "SEEDS", 1, {"SEEDS": "a:1,b:2,c:3"}).find()
    file.write_bytes(save(f"# Jürgen\n{line_of('read', 'secret')}\n"))
    assert TokenFile(str(file)).role_of("secret") is Role.READ
    file.write_bytes(save("secret\n"))
    target = Choice(["--addr"], None, "", "", "", {}, str(file), "http://a:1/").target()
    assert (target.addrs, target.token) == ((("a", 1),), "secret")
    file.write_bytes(save('[{"id": "n1", "address": "a:1"}]'))
    assert [server.id for server in parse_peers(file.read_bytes()).servers] == ["n1"]


def test_a_token_that_powershell_has_appended_is_valid(tmp_path):
    file = tmp_path / "auth"
    file.touch(0o600)
    file.write_bytes(f"{line_of('read', 'a')}\n".encode() + f"{line_of('admin', 'b')}\r\n".encode("utf-16"))
    assert [TokenFile(str(file)).role_of(token) for token in "ab"] == [Role.READ, Role.ADMIN]


def test_a_file_in_utf_16_may_end_with_the_ctrl_z_of_copy(tmp_path):
    (file := tmp_path / "seeds").write_bytes("a:1\r\nb:2\r\n".encode("utf-16") + b"\x1a")
    assert FileSeeds(str(file), "", 1).find() == FileSeeds("", "SEEDS", 1, {"SEEDS": "a:1,b:2"}).find()


@pytest.mark.parametrize("token", ["sécret", "secreté", "éésecret"])
def test_a_wrong_byte_outside_a_comment_is_not_dropped(tmp_path, token):
    (file := tmp_path / "token").write_bytes(token.encode("cp1252"))
    with pytest.raises(TokenFileError, match="does not contain a token"):
        read_token(str(file))
