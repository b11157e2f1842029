"""Prompts count as shells, and scripts don't."""

import subprocess
import sys

import pytest

PROBE = "from coterie.sdk.calls.shells import is_shell; print('shell:', is_shell())\n"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("arguments", "typed", "expected"),
    [(["-c", PROBE], "", False), (["-ic", PROBE], "", True), (["-c", "import code; code.interact()"], PROBE, True)],
    ids=["script", "before the prompt", "console"],
)
def test_only_a_process_with_a_prompt_is_a_shell(arguments, typed, expected):
    done = subprocess.run([sys.executable, *arguments], input=typed, capture_output=True, text=True, check=True)
    assert f"shell: {expected}" in done.stdout


@pytest.mark.ci
@pytest.mark.parametrize(("command", "expected"), [("shell", True), ("routes", False)])
def test_flask_imports_the_application_before_its_prompt(tmp_path, command, expected):
    (tmp_path / "shop.py").write_text(f"import flask\napp = flask.Flask('shop')\n{PROBE}")
    arguments = [sys.executable, "-m", "flask", "--app", tmp_path / "shop.py", command]
    assert f"shell: {expected}" in subprocess.check_output(arguments, input="", text=True)
