"""Writes the page that lists the warnings of the status, from their declarations."""

from __future__ import annotations

from pathlib import Path

from coterie.proto.status_warnings import CLUSTER, NOTICE, WARNING, WORK
from coterie.proto.warning_kinds import KINDS

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "reference" / "warnings.md"

HEAD = """\
# Warnings

<!-- `make reference` writes this page from proto/warning_kinds.py. -->

Each warning in the status has a code, and this page has the remedy for each code. Texts may change between versions, so let scripts use the codes.

The JSON of the status has the texts in `Warnings` and `Notices`. `WarningRecords` has one record for each text, in the same order:

```json
{"Code": "no_leader", "Scope": "cluster", "Severity": "warning", "Text": "no leader is known", "Detail": "", "Reporter": "", "StandsFor": 1}
```

`Text` is public. `Detail` may quote the application's data, so the role `read` doesn't get it.

gRPC returns the same JSON, and Python has [`ClusterStatus.warning_records`](api.md#warningrecord).
"""
SECTIONS = {
    (CLUSTER, WARNING): (
        "About the cluster",
        "These have the scope `cluster`. `coterie status` exits with 1 or 2, and `--wait` waits until they end.",
    ),
    (WORK, WARNING): (
        "About the application's work",
        "These have the scope `work`. `coterie status` exits with 1, but `--wait` ignores them.",
    ),
    (CLUSTER, NOTICE): ("Notices about the cluster", "These have the severity `notice`, and change no exit code."),
    (WORK, NOTICE): ("Notices about the application's work", "These have the severity `notice`, and change no exit code."),
}


def page() -> str:
    rows: dict[tuple[str, str], list[str]] = {section: [] for section in SECTIONS}
    for kind in KINDS:
        rows[kind.scope, kind.severity].append(f'| `{kind.code}` | <a id="{kind.code}"></a>{kind.meaning} | {kind.remedy} |\n')
    return HEAD + "".join(
        f"\n## {title}\n\n{text}\n\n| code | meaning | remedy |\n|---|---|---|\n{''.join(rows[section])}"
        for section, (title, text) in SECTIONS.items()
        if rows[section]
    )


if __name__ == "__main__":
    PAGE.write_text(page())
    print(PAGE.relative_to(ROOT))
