"""Stores the archive's objects in an S3 bucket, with obstore from the extra `s3`.

obstore reads the AWS_* variables. Its errors quote the server's whole answer, which can have credentials.
So none of them leaves this module, not even as a context: `_Failure` keeps only the status, the code and our own words.
"""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import TYPE_CHECKING, Final, TypeVar
from urllib.parse import urlsplit

import attrs

from coterie.actors.host_process.imports import IMPORTING
from coterie.node.archive.errors import ArchiveError, Busy, Full, Unreadable

if TYPE_CHECKING:
    from obstore.store import RetryConfig, S3Store

T = TypeVar("T")

TIMEOUT: Final = 30.0  # A request ends after this many seconds, with its body.
# Callers retry each second. These retries only hide a closed connection or a single 503, and none follows a timeout.
_RETRIES: Final[RetryConfig] = {
    "max_retries": 2,
    "retry_timeout": timedelta(seconds=2),
    "backoff": {"init_backoff": timedelta(milliseconds=50), "max_backoff": timedelta(milliseconds=200), "base": 2},
}
_ABSENT: Final = "no-such-object"  # No archive has an object of this name.

_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")  # The first one that is set counts.
_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_TOKENS: Final = ("AWS_SESSION_TOKEN", "AWS_TOKEN")
_REGIONS: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
# Each of these variables names a source of credentials other than the keys.
_ROLES: Final = (
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
)
_ENDPOINT: Final = re.compile(r"https?://([A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(:\d{1,5})?(/[A-Za-z0-9._~/-]*)?")

_NO_S3: Final = "the server doesn't answer like S3; check that AWS_ENDPOINT_URL names the S3 interface, and not a console"
_WRONG_REGION: Final = "the bucket is in another region; set AWS_REGION to the bucket's region"
_WRONG_TOKEN: Final = "the session's token is wrong or has expired; renew AWS_SESSION_TOKEN, or use credentials that last"
_DENIED: Final = "access is denied; check that the bucket exists, and that the credentials may list, read, write and delete in it"
_FULL: Final = "the bucket is full; raise its quota, or free space on its server"
_LACKS: Final = (
    "the server lacks a feature of S3, or has turned it off; the archive needs PutObject, GetObject, ListObjectsV2 and DeleteObjects"
    ", or in place of the last AWS_DISABLE_BULK_DELETE=true"
)
_BY_CODE: Final = {
    "NotImplemented": _LACKS,
    "MethodNotAllowed": _LACKS,
    "QuotaExceeded": _FULL,
    "NoSuchBucket": "there is no such bucket; create it, or check its name and AWS_ENDPOINT_URL",
    "InvalidAccessKeyId": "the server doesn't know the credentials; check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
    "SignatureDoesNotMatch": "the server refuses the credentials; check AWS_SECRET_ACCESS_KEY",
    "AccessDenied": _DENIED,
    "ExpiredToken": _WRONG_TOKEN,
    "InvalidToken": _WRONG_TOKEN,
    "RequestTimeTooSkewed": "this host's clock differs too much from the server's; set the clock",
    "AuthorizationHeaderMalformed": _WRONG_REGION,
    "PermanentRedirect": _WRONG_REGION,
}
# For a failure without a status, the first pattern that obstore's text matches gives the cause.
_BY_TEXT: Final = {
    r"BareRedirect": _WRONG_REGION,
    r"ConnectionRefused": "the server refuses the connection; check that it runs, and AWS_ENDPOINT_URL",
    r"dns error": "the server's name can't be resolved; check DNS, AWS_ENDPOINT_URL and AWS_REGION",
    r"CaUsedAsEndEntity": "the server's certificate is marked as a CA, as `openssl req -x509` does; issue one with basicConstraints=CA:FALSE",
    r"NotValidForName": "the server's certificate doesn't name the host of AWS_ENDPOINT_URL; use a host of its subjectAltName, or add this one",
    r"InvalidCertificate\W+(Expired|NotValidYet)": "the server's certificate has expired, or is not valid yet; renew it, or set this host's clock",
    r"UnsupportedCertVersion": "the server's certificate has version 1; issue one with a subjectAltName",
    r"InvalidCertificate": "the server's certificate is not trusted; set SSL_CERT_FILE to a file with its CA, and let it send its whole chain",
    r"CertificateRequired": "the server demands a client certificate, which coterie can't send; use an endpoint without that demand",
    r"InvalidContentType": "the server doesn't speak TLS; check the scheme and the port of AWS_ENDPOINT_URL",
    r"TimedOut|kind: Timeout": "the server hasn't answered in time; check the server and the network",
    r"HttpError": "the connection has failed; check the server, the network and AWS_ENDPOINT_URL",
    r"InvalidListResponse|InvalidDeleteObjectsResponse|MissingEtag": _NO_S3,
}
_CUT_OFF: Final = re.compile(r"ConnectionRefused|dns error|TimedOut|kind: Timeout|HttpError")
_NO_ROLE: Final = "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or check this host's role"
_ROLE_REQUEST: Final = re.compile(r"Error performing \w+ \S*(/latest/(api/token|meta-data/)|/v\d/credentials|AssumeRoleWithWebIdentity)")

# This is the id of the process in which obstore has started its threads, or 0. A forked child inherits their sockets, but not the threads.
_owner = 0


@attrs.define(frozen=True)
class _Failure:
    """The parts of an error that are safe to show."""

    text: str  # The text gives the cause and the remedy.
    code: str = ""  # The code is S3's name for the error, such as "NoSuchKey".
    is_busy: bool = False  # The server has said that it is overloaded or failing.
    is_cut_off: bool = False  # The request has got no whole answer.
    is_full: bool = False


def _failure_of(error: BaseException) -> _Failure:
    text = str(error)
    if _ROLE_REQUEST.search(text):
        return _Failure(_NO_ROLE)
    status = int(found[1]) if (found := re.search(r"status code: (\d{3})", text)) else 0
    code = found[1] if (found := re.search(r"(?:<Code>|\(code: )([A-Z][a-z][A-Za-z]{1,60})[<)]", text)) else ""
    if not status and not code:
        unknown = f"obstore has failed with {type(error).__name__}; check the AWS_* variables"
        cause = next((cause for pattern, cause in _BY_TEXT.items() if re.search(pattern, text)), unknown)
        return _Failure(cause, is_cut_off=bool(_CUT_OFF.search(text)))
    is_busy = False
    if code in _BY_CODE:
        cause = _BY_CODE[code]
    elif status in (401, 403):
        cause = _DENIED
    elif status == 501:
        cause = _LACKS
    elif status == 507 or "QuotaExceeded" in code:
        cause = _FULL
    elif status >= 500 or status in (408, 429) or code in ("SlowDown", "RequestTimeout"):
        is_busy = True
        cause = "the server is failing or overloaded; check its status"
    else:
        cause = "the server refuses the request; check AWS_ENDPOINT_URL, and the bucket's rules" if code else _NO_S3
    answer = f"{status or ''} {code}".strip()
    return _Failure(f"{cause} (the answer was {answer})", code, is_busy, is_full=cause is _FULL)


def _attempt[T](work: Callable[[], T]) -> T | _Failure:
    try:
        return work()
    except BaseException as error:
        # The check compares the name, because obstore's `PanicException` can't be imported.
        if not isinstance(error, Exception) and type(error).__name__ != "PanicException":
            raise
        return _failure_of(error)


def _interruptibly[T](work: Callable[[], T]) -> T | _Failure:
    """Attempt a request outside the main thread, where it would delay signals."""
    if threading.current_thread() is not threading.main_thread():
        return _attempt(work)
    outcome: Future[T | _Failure] = Future()
    threading.Thread(target=lambda: outcome.set_result(_attempt(work)), name="coterie-bucket", daemon=True).start()
    return outcome.result()


def _endpoint(environ: Mapping[str, str]) -> str:
    return next((environ[name] for name in _ENDPOINTS if name in environ), "")


def _is_endpoint(text: str) -> bool:
    try:
        return _ENDPOINT.fullmatch(text) is not None and urlsplit(text).port != 0
    except ValueError:  # The port is too large, or the IPv6 address is invalid.
        return False


def wrong_variable(environ: Mapping[str, str]) -> str:
    """Return what is wrong with the AWS_* variables, or "". The text quotes no value.

    obstore panics on such values, and prints the panic.
    """
    for name in (*_ENDPOINTS, *_KEYS, *_REGIONS):
        if environ.get(name) == "":
            return f"{name} is empty; give it a value, or unset it"
    for name in (*_KEYS, *_TOKENS):
        if not re.fullmatch(r"[ -~]*", value := environ.get(name, "")) or value != value.strip():
            return f"{name} has a line break, a space at one end, or a character outside ASCII; remove it"
    for name in _REGIONS:
        if not re.fullmatch(r"[A-Za-z0-9_-]*", environ.get(name, "")):
            return f"{name} must look like eu-west-1"
    for name in _ENDPOINTS:
        if name in environ and not _is_endpoint(environ[name]):
            return f"{name} must look like https://host or http://host:port, without spaces, a user or a password"
    missing = [name for name in _KEYS if name not in environ]
    if len(missing) == 1:
        return f"{missing[0]} is not set; set both keys of the credentials"
    # Without credentials, obstore asks the cloud's metadata service. Only Amazon's servers accept what that gives.
    host = urlsplit(_endpoint(environ)).hostname
    is_amazon = not host or host.endswith((".amazonaws.com", ".amazonaws.com.cn", ".api.aws"))
    if missing and not is_amazon and not any(name in environ for name in _ROLES):
        return "there are no credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, because ~/.aws is not read"
    return ""


class Bucket:
    """A `Store` below a path of a bucket. It never creates the bucket."""

    def __init__(self, url: str, bucket: str, path: str) -> None:
        """Make no request yet. Raises ArchiveError."""
        self.url = url
        if wrong := wrong_variable(os.environ):
            raise ArchiveError(f"{url}: {wrong}")
        try:
            with IMPORTING:
                from obstore.store import S3Store
        except ImportError:
            raise ArchiveError(f"{url}: a bucket needs the package obstore; run `pip install 'coterie[s3]'`") from None

        def create() -> S3Store:
            endpoint = _endpoint(os.environ)
            return S3Store(
                bucket,
                prefix=path or None,
                config={"aws_endpoint_url_s3": endpoint} if endpoint else {},
                client_options={"allow_http": endpoint.startswith("http://"), "timeout": timedelta(seconds=TIMEOUT)},
                retry_config=_RETRIES,
            )

        store = self._try(create)
        if isinstance(store, _Failure):
            raise ArchiveError(f"{url}: {store.text}")
        self._store = store
        self._has_answered = False  # Until the server has answered, a failed connection points to a wrong setting.

    def _try(self, work: Callable[[], T]) -> T | _Failure:
        # The owner is global, because obstore's threads belong to the whole process.
        global _owner  # noqa: PLW0603
        _owner = _owner or os.getpid()
        if _owner != os.getpid():  # A request would hang, and so would the parent's later ones.
            raise ArchiveError(
                f"{self.url}: this process was forked from one that has used a bucket, so obstore would hang; "
                'set isolation="process", or start the node only after the fork'
            )
        return _interruptibly(work)

    def _request(self, work: Callable[[], T]) -> T:
        outcome = self._try(work)
        if isinstance(outcome, _Failure):
            raise self._error(outcome)
        self._has_answered = True
        return outcome

    def _error(self, failure: _Failure) -> ArchiveError:
        if failure.is_full:
            return Full(f"{self.url}: {failure.text}")
        may_pass = failure.is_busy or (failure.is_cut_off and self._has_answered)
        return (Busy if may_pass else ArchiveError)(f"{self.url}: {failure.text}")

    def put(self, name: str, data: bytes) -> None:
        # An upload in parts that is cut off would leave parts that cost money, and that no listing shows.
        self._request(lambda: self._store.put(name, data, use_multipart=False))

    def get(self, name: str) -> bytes:
        outcome = self._try(lambda: bytes(self._store.get(name).bytes()))
        if not isinstance(outcome, _Failure):
            return outcome
        if outcome.code != "NoSuchKey":
            raise self._error(outcome)
        self._has_objects(name)  # Some servers give that code for a missing bucket too, whose listing fails.
        raise Unreadable(f"the object {name} is missing")

    def names(self, folder: str) -> list[str]:
        # Without `collect`, only one page of the descriptions is in memory.
        names = self._request(lambda: [each["path"] for page in self._store.list(folder, chunk_size=1000) for each in page])
        if not names:
            self._check_server()
        return sorted(names)

    def folders(self, folder: str) -> list[str]:
        paths = self._request(lambda: self._store.list_with_delimiter(folder)["common_prefixes"])
        if not paths:
            self._check_server()
        # SeaweedFS still lists a folder after its last object was deleted. In the root, that would look like a lineage.
        return sorted(path.rpartition("/")[2] for path in paths if folder or self._has_objects(path))

    def _has_objects(self, folder: str) -> bool:
        return self._request(lambda: any(self._store.list(folder, chunk_size=1)))

    def _check_server(self) -> None:
        """Raise ArchiveError unless the server speaks S3.

        obstore takes a web page for an empty listing.
        """
        outcome = self._try(lambda: self._store.get(_ABSENT))
        if not isinstance(outcome, _Failure):
            raise ArchiveError(f"{self.url}: {_NO_S3}")
        # Amazon denies the request if the credentials may list only a part of the bucket.
        if outcome.code not in ("NoSuchKey", "AccessDenied"):
            raise self._error(outcome)

    def delete(self, names: Sequence[str]) -> None:
        if names:
            self._request(lambda: self._store.delete(list(names)))

    def delete_folder(self, folder: str) -> None:
        self.delete(self.names(folder))
