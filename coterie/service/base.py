"""The configuration of a `Cluster` or an `AsyncCluster`."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, Self, Unpack

import attrs

from coterie.actors.config import Config, check_names, project
from coterie.actors.config.keywords import ConfigKeywords
from coterie.sdk.calls import shutdown
from coterie.sdk.link import child_role, ending
from coterie.service import unstarted
from coterie.service.decorators import Decorators
from coterie.service.functions import Functions


class ClusterBase(Decorators):
    """The common part of `Cluster` and `AsyncCluster`.

    Applications subclass both, and earlier versions left most names to them. So new private attributes begin with two underscores.
    """

    def __init__(self, config: Config | None, handler: object, fields: Mapping[str, object], blocking: bool) -> None:
        self.__given, self.__handler = configured(config, handler, dict(fields)), handler
        remind = functools.partial(unstarted.expect_start, self.__given.node_id, _called_from_main())
        self._functions = Functions(blocking, (lambda: None) if child_role.is_child() else remind)
        self._functions.expects_tasks = self.__given.worker
        child_role.created(self)
        if "django.conf" not in sys.modules:  # otherwise the settings, which name the project, may not be loaded yet
            project.mark(project.in_production(self.__given), self.__given.is_client)  # a server may connect only at its first request
        ending.prepare(self.__given)
        shutdown.watch_server()
        if self.__given.app_handlers not in (None, [], ()) and not child_role.is_child():
            remind()

    @classmethod
    def from_env(cls, **defaults: Unpack[ConfigKeywords]) -> Self:
        """Create a cluster from the `COTERIE_*` environment variables.

        With `COTERIE_HOSTS`, `COTERIE_SECRET` and `COTERIE_DATA`, this process uses a node of its own machine. Without `COTERIE_DATA`, it is
        a client. Without variables, it uses a single node for development, in the directory `.coterie`. Like the constructor, this starts nothing.

        Args:
            defaults: Fields of `Config` that apply unless a variable overrides them.

        Raises:
            ConfigError: A variable is invalid or misspelt, or it needs another one.
        """
        create: Callable[[Config], Self] = cls  # the constructors of `Cluster` and `AsyncCluster` differ from that of this class
        return create(Config.from_env(**defaults))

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
        unstarted.cancel(self.__given.node_id)


def _called_from_main() -> bool:
    """Return whether the main program, and no imported module, calls coterie."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and str(frame.f_globals.get("__name__")).startswith("coterie."):
        frame = frame.f_back
    return frame is not None and frame.f_globals.get("__name__") == "__main__"


def configured(config: object, handler: object, fields: dict[str, Any]) -> Config:
    """Build the configuration from the arguments of `Cluster`.

    Raises:
        ConfigError: A setting is invalid.
        TypeError: `config` is not a Config, or a setting is unknown.
    """
    if config is not None and not isinstance(config, Config):
        raise TypeError(
            f"{config!r:.80} is not a Config; use node_id={config!r:.80}" if isinstance(config, str) else f"{config!r:.80} is not a Config"
        )
    check_names(fields)
    if handler is not None:
        fields["app_handlers"] = handler
    return Config(**fields) if config is None else config.replace(**fields) if fields else config
