"""The bucket's variables, and the answers that SeaweedFS doesn't give."""

from __future__ import annotations

import os
import signal
import socket
import ssl
import subprocess
import sys
import traceback
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from coterie.node.archive import bucket
from coterie.node.archive.errors import Full
from coterie.node.archive.stores import ArchiveError, Unreadable, open_store
from tests.support.fake_bucket import EMPTY, URL, answering, error
from tests.support.ports import free_port
from tests.support.seaweed import KEY_ID, SECRET, use_bucket


@pytest.fixture(autouse=True)
def _closed_port():
    with use_bucket(free_port()):
        yield


def refusal(work: Callable[[], object]) -> str:
    """Return the text of an ArchiveError, after checking all that a reporter of errors could collect from it."""
    with pytest.raises(ArchiveError) as raised:
        work()
    assert not isinstance(raised.value, Unreadable)
    assert raised.value.__cause__ is None
    assert raised.value.__context__ is None
    shown = "".join(traceback.TracebackException.from_exception(raised.value, capture_locals=True).format())
    assert [each for each in (KEY_ID, SECRET) if each in shown] == []
    return str(raised.value)


@pytest.mark.parametrize(
    ("status", "body", "advice"),
    [
        (403, error("InvalidAccessKeyId"), "check AWS_ACCESS_KEY_ID"),
        (403, "", "access is denied"),
        (400, error("ExpiredToken"), "renew AWS_SESSION_TOKEN"),
        (301, error("PermanentRedirect"), "set AWS_REGION"),
        (404, error("NoSuchBucket"), "no such bucket"),
        (404, "<html>Not found</html>", "doesn't answer like S3"),
        (409, error("OperationAborted"), "409 OperationAborted"),
        (503, error("SlowDown"), "overloaded"),
        (501, error("NotImplemented"), "lacks a feature"),
        (405, error("MethodNotAllowed"), "lacks a feature"),
        (507, error("XMinioStorageFull"), "is full"),
        (403, error("QuotaExceeded"), "is full"),
        (400, error(KEY_ID), "the answer was 400)"),
    ],
)
def test_each_request_reports_only_the_cause_of_a_refusal(status, body, advice):
    with answering(lambda _: (status, body)):
        store = open_store(URL)
        assert advice in refusal(lambda: store.put("a", b"x"))
        assert advice in refusal(lambda: store.get("a"))
        assert advice in refusal(lambda: store.names("a"))
        assert advice in refusal(lambda: store.folders(""))
        assert advice in refusal(lambda: store.delete(["a"]))


@pytest.mark.parametrize(
    ("status", "code", "is_full"), [(507, "XMinioStorageFull", True), (403, "QuotaExceeded", True), (403, "AccessDenied", False)]
)
def test_only_a_full_bucket_makes_the_leader_free_room(status, code, is_full):
    with answering(lambda _: (status, error(code))), pytest.raises(ArchiveError) as raised:
        open_store(URL).put("a", b"x")
    assert isinstance(raised.value, Full) == is_full


@pytest.mark.parametrize(
    "url", ["s3://127.0.0.1:9/shop/a", "s3://shop/a?endpoint=127.0.0.1:9", "s3://http://127.0.0.1/shop", "https://127.0.0.1/shop"]
)
def test_an_endpoint_in_the_url_is_named(url):
    with pytest.raises(ArchiveError, match="give the server's address in AWS_ENDPOINT_URL"):
        open_store(url)


@pytest.mark.parametrize(
    ("fault", "advice"),
    [("authority", "CA:FALSE"), ("name", "doesn't name the host"), ("expired", "has expired"), ("unknown", "set SSL_CERT_FILE")],
)
def test_the_fault_of_a_certificate_is_named(tmp_path, monkeypatch, fault, advice):
    def write(path, name):
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        end = now + timedelta(days=-1 if fault == "expired" else 1)
        builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, now - timedelta(days=2), end)
        builder = builder.add_extension(x509.BasicConstraints(fault == "authority", None), critical=True)
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(name))]), critical=False)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        path.write_bytes(builder.sign(key, SHA256()).public_bytes(Encoding.PEM) + private)
        return str(path)

    served = write(tmp_path / "server.pem", "127.0.0.2" if fault == "name" else "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", write(tmp_path / "other.pem", "127.0.0.3") if fault == "unknown" else served)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(served)
    with answering(lambda _: (200, EMPTY), context):
        os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL"].replace("http:", "https:")
        assert advice in refusal(lambda: open_store(URL).folders(""))


def test_a_web_page_is_no_empty_archive():
    with answering(lambda _: (200, "<html><body>Log in</body></html>")):
        store = open_store(URL)
        assert "doesn't answer like S3" in refusal(lambda: store.folders(""))
        assert "doesn't answer like S3" in refusal(lambda: store.names("a"))
        assert "doesn't answer like S3" in refusal(lambda: store.put("a", b"x"))


def test_an_archive_can_be_empty_for_credentials_that_may_list_only_its_path():
    with answering(lambda path: (200, EMPTY) if "list-type" in path else (403, error("AccessDenied"))):
        assert open_store(URL).folders("") == []


def test_an_object_is_missing_only_if_its_bucket_exists():
    with answering(lambda path: (404, error("NoSuchBucket" if "list-type" in path else "NoSuchKey"))):
        assert "no such bucket" in refusal(lambda: open_store(URL).get("a"))


def test_an_object_that_was_not_deleted_is_an_error():
    body = f"<DeleteResult><Error><Key>archive/a</Key><Code>AccessDenied</Code><Message>{KEY_ID}</Message></Error></DeleteResult>"
    with answering(lambda _: (200, body)):
        assert "access is denied" in refusal(lambda: open_store(URL).delete(["a"]))


def test_a_server_that_deletes_only_single_objects_works_as_its_error_advises():
    with answering(lambda path: (501, error("NotImplemented")) if "?delete" in path else (204, "")) as paths:
        assert "AWS_DISABLE_BULK_DELETE=true" in refusal(lambda: open_store(URL).delete(["a"]))
        os.environ["AWS_DISABLE_BULK_DELETE"] = "true"
        open_store(URL).delete(["a"])
    assert paths[-1] == "/shop/archive/a"


def test_a_failing_server_gets_few_retries():
    with answering(lambda _: (500, "")) as paths:
        refusal(lambda: open_store(URL).get("a"))
    assert len(paths) <= 3


def test_a_stopped_server_is_named():
    assert "refuses the connection" in refusal(lambda: open_store(URL).folders(""))


def test_a_request_to_a_hanging_server_ends(monkeypatch):
    monkeypatch.setattr(bucket, "TIMEOUT", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as server, use_bucket(server.getsockname()[1]):
        assert "hasn't answered in time" in refusal(lambda: open_store(URL).put("a", b"x"))


@pytest.mark.ci
def test_a_hanging_server_delays_no_interrupt():
    program = f"from coterie.node.archive import bucket; bucket.TIMEOUT = 3600; bucket.Bucket({URL!r}, 'shop', '').get('a')"
    with socket.create_server(("127.0.0.1", 0)) as server, use_bucket(server.getsockname()[1]):
        with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE) as process, server.accept()[0]:
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate()
        assert errors.endswith(b"KeyboardInterrupt\n")


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("AWS_ACCESS_KEY_ID", f"{KEY_ID}\n"),
        ("AWS_SECRET_ACCESS_KEY", f"{SECRET} "),
        ("AWS_SESSION_TOKEN", f"{SECRET}\r"),
        ("AWS_REGION", "eu west"),
        ("AWS_REGION", ""),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:PORT "),
        ("AWS_ENDPOINT_URL", "127.0.0.1:PORT"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("AWS_ENDPOINT_URL_S3", f"http://{KEY_ID}:{SECRET}@127.0.0.1:PORT"),
    ],
)
def test_a_malformed_variable_is_named_and_not_shown(variable, value, capfd):
    os.environ[variable] = value.replace("PORT", str(free_port()))
    assert variable in refusal(lambda: open_store(URL))
    assert capfd.readouterr().err == ""


def test_the_endpoint_for_s3_comes_first():
    closed = os.environ["AWS_ENDPOINT_URL"]
    with answering(lambda _: (200, "data")):
        os.environ["AWS_ENDPOINT_URL_S3"] = os.environ["AWS_ENDPOINT_URL"] + "/"
        os.environ["AWS_ENDPOINT_URL"] = closed
        assert open_store(URL).get("a") == b"data"


def test_only_amazon_may_do_without_credentials():
    """No client is created here, because it would ask the metadata service."""
    own = {"AWS_ENDPOINT_URL": "http://127.0.0.1:8333"}
    assert "no credentials" in bucket.wrong_variable(own)
    assert "AWS_SECRET_ACCESS_KEY is not set" in bucket.wrong_variable(own | {"AWS_ACCESS_KEY_ID": KEY_ID})
    assert bucket.wrong_variable(own | {"AWS_WEB_IDENTITY_TOKEN_FILE": "token"}) == ""
    assert bucket.wrong_variable({}) == ""


def test_a_panic_becomes_an_error(monkeypatch):
    monkeypatch.setattr(bucket, "wrong_variable", lambda _: "")
    os.environ["AWS_ACCESS_KEY_ID"] += "\n"
    assert "PanicException; check the AWS_* variables" in refusal(lambda: open_store(URL).get("a"))


def test_a_missing_obstore_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(ArchiveError, match=r"pip install 'coterie\[s3\]'"):
        open_store(URL)
