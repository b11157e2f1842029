"""The pod of the manifest for Kubernetes, and the variables of its containers."""

from __future__ import annotations

import re
from typing import Any

from tests.support.manifests import kubernetes

OBJECTS = kubernetes()
SET = OBJECTS["StatefulSet", "coterie"]
POD = SET["spec"]["template"]["spec"]
NODE, JOIN = POD["containers"]


def environment(container: dict[str, Any], pod: str = "coterie-1") -> dict[str, str]:
    """Return the container's environment, as the kubelet makes it."""
    found = {"POD_NAME": pod, "COTERIE_RAFT_ADDR": f"{pod}.coterie.shop.svc.cluster.local:9520"}  # as the start script sets it
    for entry in container["env"]:
        if "value" in entry:
            found[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda m: found[m[1]], entry["value"])
        elif "secretKeyRef" in entry["valueFrom"]:
            found[entry["name"]] = "00" * 32
    return found
