"""Tracing in `coterie`: exporters and existing providers."""

from __future__ import annotations

import sys
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

from coterie.cli.output import CommandError
from coterie.cli.run import exporters_wanted, resource_of, start_tracing


@pytest.fixture(autouse=True)
def providers(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Reset the tracer provider, and return the list of those that are set."""
    found: list[Any] = []
    monkeypatch.setattr(trace, "set_tracer_provider", found.append)
    monkeypatch.setattr(trace, "get_tracer_provider", trace.ProxyTracerProvider)
    return found


@pytest.mark.parametrize(
    ("console", "environ", "wanted"),
    [
        (False, {}, []),
        (True, {}, ["console"]),
        (False, {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318"}, ["otlp"]),
        (False, {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c:4318"}, ["otlp"]),
        (True, {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318"}, ["otlp", "console"]),
        (False, {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://c:4318", "OTEL_TRACES_EXPORTER": "none"}, []),
        (True, {"OTEL_TRACES_EXPORTER": "none"}, ["console"]),
        (True, {"OTEL_TRACES_EXPORTER": " console , otlp "}, ["console", "otlp"]),
        (True, {"OTEL_SDK_DISABLED": "true", "OTEL_TRACES_EXPORTER": "otlp"}, []),
    ],
)
def test_exporters_follow_the_option_and_the_environment(console: bool, environ: dict[str, str], wanted: list[str]) -> None:
    assert exporters_wanted(console, environ) == wanted


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"OTEL_TRACES_EXPORTER": "zipkin"}, "OTEL_TRACES_EXPORTER='zipkin': give otlp, console or none"),
        ({"OTEL_TRACES_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_PROTOCOL": "carrier pigeon"}, "OTEL_EXPORTER_OTLP_PROTOCOL='carrier pigeon'"),
        ({"OTEL_TRACES_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "grpc"}, "opentelemetry-exporter-otlp-proto-grpc"),
    ],
)
def test_unsupported_exporter_is_refused_with_its_variable(environ: dict[str, str], expected: str) -> None:
    with pytest.raises(CommandError) as refused:
        start_tracing("n1", False, environ)
    assert expected in str(refused.value)


def test_missing_extra_is_reported_with_the_install_command(monkeypatch: pytest.MonkeyPatch, providers: list[Any]) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.http.trace_exporter", None)
    with pytest.raises(CommandError, match=r"pip install 'coterie\[otlp\]'"):
        start_tracing("n1", False, {"OTEL_TRACES_EXPORTER": "otlp"})
    assert providers == []


def test_no_exporter_means_no_provider(providers: list[Any]) -> None:
    start_tracing("n1", False, {})()
    assert providers == []


def test_existing_provider_is_kept(monkeypatch: pytest.MonkeyPatch, providers: list[Any]) -> None:
    present = TracerProvider(shutdown_on_exit=False)
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: present)
    start_tracing("n1", True, {"OTEL_TRACES_EXPORTER": "otlp"})()
    assert providers == []
    assert len(present._active_span_processor._span_processors) == 1  # only the log's: its owner adds exporters


def test_environment_overrides_the_name_of_the_service(monkeypatch: pytest.MonkeyPatch) -> None:
    assert resource_of("n1").attributes["service.name"] == "coterie"
    monkeypatch.setenv("OTEL_SERVICE_NAME", "shop")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=pod-7")
    found = resource_of("n1").attributes
    assert (found["service.name"], found["service.instance.id"]) == ("shop", "pod-7")


def test_provider_that_fails_to_load_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken() -> Any:
        raise StopIteration

    monkeypatch.setattr(trace, "get_tracer_provider", broken)
    with pytest.raises(CommandError, match="OTEL_PYTHON_TRACER_PROVIDER='bogus'"):
        start_tracing("n1", False, {"OTEL_PYTHON_TRACER_PROVIDER": "bogus"})
