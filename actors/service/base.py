"""The configuration of a `Cluster` or an `AsyncCluster`."""

from __future__ import annotations

import difflib
import functools
import sys
from collections.abc import Mapping
from types import FrameType
from typing import Any

import attrs

from coterie.actors.config import Config
from coterie.actors.service import reminders
from coterie.actors.service.functions import Decorators, Functions


class ClusterBase(Decorators):
    """The common part of `Cluster` and `AsyncCluster`.

    Applications subclass both, and earlier versions left most names to them. So new private attributes begin with two underscores.
    """

    def __init__(self, config: Config | None, handler: Any, fields: Mapping[str, Any], blocking: bool) -> None:
        self.__given, self.__handler = configured(config, handler, dict(fields)), handler
        remind = functools.partial(reminders.expect_start, self.__given.node_id, _called_from_main())
        self._functions = Functions(blocking, remind)
        if self.__given.app_handlers not in (None, [], ()):
            remind()

    @functools.cached_property
    def config(self) -> Config:
        """The configuration with which the node starts."""
        return self.__given

    def _node_config(self) -> Config:
        """Return `config`, unless a subclass uses that name for something else."""
        config: object = self.config
        if not isinstance(config, Config):
            return self.__given
        if config.app_handlers is None and self.__handler is not None:  # a subclass has stored the argument of its constructor
            return attrs.evolve(config, app_handlers=self.__handler)
        return config

    def _expect_no_start(self) -> None:
        reminders.cancel(self.__given.node_id)


def _called_from_main() -> bool:
    """Return whether the main program, and no imported module, calls coterie."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("coterie."):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") == "__main__"


def configured(config: Any, handler: Any, fields: dict[str, Any]) -> Config:
    """Build the configuration from the arguments of `Cluster`.

    Raises:
        ConfigError: A setting is invalid.
        TypeError: `config` is not a Config, or a setting is unknown.
    """
    if config is not None and not isinstance(config, Config):
        raise TypeError(
            f"{config!r:.80} is not a Config; use node_id={config!r:.80}" if isinstance(config, str) else f"{config!r:.80} is not a Config"
        )
    settings = [field.name for field in attrs.fields(Config)]
    for name in fields.keys() - set(settings):
        near = difflib.get_close_matches(name, settings, 1)
        raise TypeError(f"there is no setting {name!r}{f'; use {near[0]!r}' if near else ''}")
    if handler is not None:
        fields["app_handlers"] = handler
    return Config(**fields) if config is None else attrs.evolve(config, **fields) if fields else config
