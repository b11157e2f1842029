"""Controls a headless Chromium over a pipe, with its DevTools protocol."""

from __future__ import annotations

import base64
import contextlib
import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from tests.support.waiting import eventually

CHROMIUM: Final = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
MOST_SHOWN: Final = 2000  # characters of each text in a failure's message
# A server's default font is DejaVu, which is much wider than the system fonts of desktops and phones. Inter resembles those.
FONTS: Final = """<fontconfig>
  <include>/etc/fonts/fonts.conf</include>
  <match target="pattern">
    <test name="family" qual="any" compare="eq"><string>DejaVu Sans</string></test>
    <edit name="family" mode="prepend" binding="strong"><string>Inter</string></edit>
  </match>
  <match target="pattern">
    <test name="family" qual="any" compare="eq"><string>sans</string></test>
    <edit name="family" mode="prepend" binding="strong"><string>Inter</string></edit>
  </match>
</fontconfig>
"""


class Browser:
    """A browser with one page. directory: For its profile."""

    def __init__(self, directory: Path) -> None:
        assert CHROMIUM is not None
        from_us, to_browser = os.pipe()
        to_us, from_browser = os.pipe()
        theirs = [fcntl.fcntl(end, fcntl.F_DUPFD, 10) for end in (from_us, from_browser)]
        flags = ("--headless=new", "--no-sandbox", "--remote-debugging-pipe", "--hide-scrollbars", f"--user-data-dir={directory}")
        # The browser expects the pipes at 3 and 4.
        command = ["bash", "-c", f'exec "$@" 3<&{theirs[0]} 4>&{theirs[1]}', "browser", CHROMIUM, *flags, "about:blank"]
        with (directory.parent / "browser.log").open("w") as log:
            fonts = directory.parent / "fonts.conf"
            fonts.write_text(FONTS)
            self._process = subprocess.Popen(
                command, pass_fds=theirs, stdout=log, stderr=log, env=os.environ | {"FONTCONFIG_FILE": str(fonts)}
            )
        for end in (from_us, from_browser, *theirs):
            os.close(end)
        self._requests, self._answers = open(to_browser, "wb", buffering=0), open(to_us, "rb")  # noqa: SIM115, PTH123
        self._number, self._session = 0, ""
        self._errors: list[str] = []
        target = next(t for t in self.call("Target.getTargets")["targetInfos"] if t["type"] == "page")
        self._session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)["sessionId"]
        self.call("Page.enable")
        self.call("Runtime.enable")

    def call(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Call a method of the protocol, and return its result."""
        self._number += 1
        request = {"id": self._number, "method": method, "params": parameters} | ({"sessionId": self._session} if self._session else {})
        self._requests.write(json.dumps(request).encode() + b"\0")
        while True:
            answer = json.loads(self._read())
            if answer.get("id") == self._number:
                assert "error" not in answer, f"{method}: {answer['error']}"
                result: dict[str, Any] = answer["result"]
                return result
            self._record_error(answer)

    def _record_error(self, event: dict[str, Any]) -> None:
        match event:
            case {"method": "Runtime.exceptionThrown", "params": {"exceptionDetails": details}}:
                self._errors.append(details.get("exception", {}).get("description", details["text"]))
            case {"method": "Runtime.consoleAPICalled", "params": {"type": "error", "args": values}}:
                self._errors.append(" ".join(str(each.get("description", each.get("value"))) for each in values))

    def _read(self) -> bytes:
        parts = []
        while (byte := self._answers.read(1)) != b"\0":
            assert byte, "the browser has ended"
            parts.append(byte)
        return b"".join(parts)

    def show(self, width: int, height: int, dark: bool = False, scale: float = 1) -> None:
        """Set the size of the page in CSS pixels, its colour scheme, and the pixels of the screen for each."""
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=width < 600)
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}])

    def open(self, url: str) -> None:
        self.call("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Return the value of a JavaScript expression."""
        found = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def text(self, selector: str = "body") -> str:
        """Return the visible text of an element."""
        return str(self.run(f"document.querySelector({selector!r})?.innerText ?? ''"))

    def wait_for(self, text: str, selector: str = "body", within: float = 30) -> None:
        with self.explaining(selector):
            eventually(lambda: text in self.text(selector), f"{text!r} in {selector}", within=within)

    def wait_for_value(self, script: str, value: object) -> None:
        """Wait until a JavaScript expression has this value."""
        with self.explaining():
            eventually(lambda: self.run(script) == value, f"{script} == {value!r}")

    @contextlib.contextmanager
    def explaining(self, selector: str = "body") -> Iterator[None]:
        """Add the text of an element and the errors of the page's scripts to a failed assertion."""
        try:
            yield
        except AssertionError as error:
            error.add_note(f"{selector} has: {self.text(selector)[:MOST_SHOWN]!r}")
            if selector != "body":
                error.add_note(f"body has: {self.text()[:MOST_SHOWN]!r}")
            for text in dict.fromkeys(self._errors):
                error.add_note(f"the page has logged: {text[:MOST_SHOWN]}")
            raise

    def picture(self, kind: str = "webp", quality: int = 60, whole: bool = True) -> bytes:
        """Return a screenshot. whole: Of the whole page, not only its first screen."""
        options = {"quality": quality} if kind != "png" else {}
        return base64.b64decode(self.call("Page.captureScreenshot", format=kind, captureBeyondViewport=whole, **options)["data"])

    def close(self) -> None:
        self._session = ""
        self.call("Browser.close")
        self._process.wait(30)
        self._requests.close()
        self._answers.close()
