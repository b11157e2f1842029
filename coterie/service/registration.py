"""Registers the receivers of a process, and stops them in the right order.

These are topic functions, running actors, classes of actors, and handlers. A process has one of them for each name.
Their modules are imported on demand, so that a program without receivers starts quickly.
"""

from __future__ import annotations

import contextlib
import copy
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Never

import attrs
import pykka

from coterie.actors.config import Config
from coterie.actors.errors import CoterieError, InvalidRequest, NoQuorum, describe
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import GetFailure, RegisterHandler
from coterie.actors.runtime import Actor, LightFuture, Ref, gather, run_in_thread
from coterie.actors.runtime.durations import LONGEST, seconds
from coterie.actors.runtime.futures import succeeded
from coterie.sdk.calls import shutdown
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.shells import ShellWatch
from coterie.sdk.link import Link, in_thread
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.actors.handler_messages import HandlerMessage
    from coterie.durable.host import ClassHost
    from coterie.durable.running.engine import Engine
    from coterie.durable.running.tenure import Tenure
    from coterie.sdk.shared.keeper import Locks
    from coterie.topics.function import TopicFunction
    from coterie.topics.plain_actors import ActorFunction

LOG: Final = Log("coterie.functions")
REGISTER_PATIENCE: Final = 5.0  # seconds
START_PATIENCE: Final = 60.0  # seconds
HANDLER_PATIENCE: Final = 2.0  # seconds for handlers to finish their current records, while they can still use the cluster
GRACE: Final = 10.0  # the same with `each="cluster"`, where another process would repeat the record


class _Instance(NamedTuple):
    """A running actor of the application, and the handler that asks it."""

    function: ActorFunction
    handler: Ref[Never]


class Registration:
    """The receivers of one cluster object or supervisor.

    Args:
        blocking: Whether `add_topic` waits until the node has registered the function, so that it receives the caller's next publish.
    """

    def __init__(self, loop: EventLoop, blocking: bool) -> None:
        self._loop = loop
        self._blocking = blocking
        self.topics: dict[str, TopicFunction] = {}
        self.around_actor: list[Callable[..., object]] = []  # each class shares this list, so later hooks reach it too
        self.registering: list[LightFuture] = []  # not answered yet. If `add_topic` doesn't wait for them, the next publish must
        self.config: Config | None = None  # of the latest start
        self._node = ""
        self._ref: Link | None = None  # of the node, while it runs
        self._attached: LightFuture[Link] = LightFuture()  # the same, but it outlasts `detach`. A start replaces it
        self._given: list[object] = []  # the handlers in the application's configuration
        self._configured: list[TopicFunction] = []  # the node starts with them
        self._adding = forks.ProcessLock()  # actors register themselves from their own threads
        self._locks: Locks | None = None  # for all that take turns
        self._clear()

    def _clear(self) -> None:
        """Forget all that outlives neither the node nor a fork."""
        self._handlers: list[Ref[Never]] = []  # of the functions and running actors that were registered after the start
        self._turns: dict[str, Ref[Never]] = {}  # those of functions with `each="cluster"`, by name
        self._actors: dict[str, _Instance] = {}
        self._replaced: list[_Instance] = []  # they may still be in their grace period
        self._hosts: dict[str, list[ClassHost]] = {}  # by name, including replaced ones
        self._engine: Engine | None = None  # it starts with the first of them
        self.shell = ShellWatch()
        self._older: dict[pykka.ActorRef[pykka.Actor], None] = {}  # the actors that started before the supervisor, in that order

    @property
    def has_actors(self) -> bool:
        """Whether `add_actor` has registered anything with the current node."""
        return bool(self._actors or self._hosts)

    @property
    def takes_turns(self) -> bool:
        """Whether another process would take over from one of the receivers."""
        of_actors = any(function.each == "cluster" for function, _ in self._instances())
        return self._ref is not None and bool(self._turns or self._hosts or of_actors)

    def has_class(self, name: str) -> bool:
        return any(host.actor_ref.is_alive() for host in self._hosts.get(name, ()))

    def grace_of_class(self, name: str) -> float | None:
        return max((host.grace for host in self._hosts.get(name, ())), default=None)

    def types_for(self, topic: str) -> list[object]:
        """Return the types into which this process decodes the records of a topic."""
        readers = (*self.topics.values(), *(function for function, _ in tuple(self._actors.values())))
        return [each.takes for each in readers if fnmatchcase(topic, each.handler_topics)]

    def owns(self, handlers: Iterable[object]) -> bool:
        """Return whether a forked child would start all these handlers again."""
        return self._ref is not None and not self.has_actors and {*handlers} <= {*self._ref.handlers(), *self._handlers}

    def _instances(self) -> list[_Instance]:
        return [*self._replaced, *self._actors.values()]

    def _locks_of(self, ref: Link) -> Locks:
        with IMPORTING:
            from coterie.sdk.shared.keeper import Locks

        self._locks = self._locks or Locks(lambda: ref, self._node)
        return self._locks

    # -- actors, classes and handlers -------------------------------------------------------------------------------------------

    def add_actor(self, message: RegisterHandler, ref: Link) -> LightFuture[bool]:
        """Register a running actor or a class. Raises InvalidRequest.

        The future is resolved once it gets all new records.
        """
        with IMPORTING:
            from coterie.topics.plain_actors import ActorFunction

        check_arguments(message)
        if is_actor_class(message.ref):
            return self._add_class(message, ref, succeeded()).registered
        function = ActorFunction(message, self._loop, grace_of(message))
        function.node = lambda: ref
        return self._add_instance(function, ref)

    def start_classes(self, messages: Iterable[RegisterHandler]) -> None:
        """Register decorated classes, and wait only for those with topics."""
        if (ref := self._ref) is None:
            return
        peers: LightFuture[None] = LightFuture()
        created = []
        try:
            for message in messages:
                host = self._add_class(message, ref, peers, is_decorated=True)
                created.append(host.created)
                registered = host.registered
                registered.on_done(partial(_log_refusal, message, registered))
                if message.topics:
                    self.registering.append(registered)
                    registered.on_done(partial(self.registering.remove, registered))
        finally:
            gather(created).pass_to(peers)
        self._await_registrations()

    def add_handler(self, message: RegisterHandler, handler: Ref[HandlerMessage]) -> None:
        """Note that a `HandlerActor` takes a name. Raises InvalidRequest."""
        check_arguments(message)
        if message.grace is not None:
            raise InvalidRequest(f"grace={message.grace!r:.80}: a HandlerActor without `type` has no grace period; leave it out")
        if message.unfit is not None:
            raise InvalidRequest(f"unfit={message.unfit!r:.80}: a HandlerActor without `type` decodes no records; leave it out")
        name = message.name or getattr(handler.actor, "handler_name", None)
        for function, _ in self._instances():
            if function.handler_name == name:
                function.registered = False
        if not getattr(handler.actor, "takes_turns", False) and handler not in self._handlers:  # it is the application's own
            self._stop_class(name)

    def _add_class(self, message: RegisterHandler, ref: Link, peers: LightFuture[None], is_decorated: bool = False) -> ClassHost:
        with IMPORTING:
            from coterie.durable.definition import ActorClass, Offer
            from coterie.durable.host import ClassHost
            from coterie.durable.running.engine import Engine

        self._check_name(message.name, f"the class {message.ref.__qualname__}")
        offer = Offer.of(message)._replace(is_decorated=is_decorated)
        if self.config is not None:
            offer = offer._replace(traces_keys=self.config.trace_keys, ends_pauses=self.config.development)
        definition = ActorClass(message.ref, message.args or (), message.kwargs, message.type, offer.calls)
        definition.use_hooks(offer.name, self.around_actor)
        with self._adding():
            if self._engine is None:
                self._engine = Engine.start(ref, self._open_locks(ref), self._loop).actor
            self._stop_class(offer.name)
            if (before := self._retire(offer.name)) is not None:
                before.handler.stop(block=False)
            shutdown.watch_main_thread()
            host: ClassHost = ClassHost.start(offer, definition, self._engine, peers).actor
            self._hosts[offer.name] = [*(each for each in self._hosts.get(offer.name, ()) if not each.ended.done), host]
            self.shell.add(ref, "actor", offer.name)
        return host

    def starting_classes(self) -> set[str]:
        """Return the names of the actors that this process is still starting."""
        return {host.handler_name for host in self._all_hosts() if host.is_starting}

    def tenures(self) -> list[Tenure]:
        """Return the turns and the workers of keys that this process has."""
        return [tenure for host in self._all_hosts() if (tenure := host.tenure) is not None]

    def _all_hosts(self) -> list[ClassHost]:
        return [host for same in tuple(self._hosts.values()) for host in same]

    def _add_instance(self, function: ActorFunction, ref: Link) -> LightFuture[bool]:
        from coterie.actors.handler_registration import finish_records
        from coterie.topics.plain_actors import ActorHandler, ActorTurnHandler

        name = function.handler_name
        self._check_name(name, str(function))
        with self._adding():
            if function.each != "process":
                self._stop_before(function.actor, ref)
            if (before := self._retire(name)) is not None:
                function.previous = before.function.previous or before.function
                if before.function.hand_over(before.handler, function):
                    self._replaced.remove(before)
                    self._actors[name] = _Instance(function, before.handler)
                    return succeeded(True)
                # A running actor keeps its records if the node may refuse the new one, as a client does with `each="node"`.
                if not before.function.actor.is_alive() or before.function.each == function.each == "node":
                    finish_records([before.handler], HANDLER_PATIENCE)  # otherwise the new actor would repeat the last batch
            if function.each == "cluster":
                shutdown.watch_main_thread()
                self.shell.add(ref, "actor", name)
                handler = ActorTurnHandler.start(function, ref, self._open_locks(ref))
            else:
                handler = ActorHandler.start(function)
            new = self._actors[name] = _Instance(function, handler)
            self._handlers = [*(each for each in self._handlers if each.is_alive()), handler]
            registered = ref.ask(RegisterHandler(handler), block=False)
        return run_in_thread("register", partial(self._replace, before, new, registered, ref))

    def _stop_before(self, actor: pykka.ActorRef[pykka.Actor], supervisor: object) -> None:
        """Let `stop_all` stop an actor before the supervisor, which holds its turn.

        pykka stops the latest actor first. Only registered actors pass the supervisor, and they keep their order among themselves.
        """
        refs = pykka.ActorRegistry.get_all()
        if not (isinstance(supervisor, pykka.ActorRef) and supervisor in refs and actor in refs):
            return
        place = refs.index(supervisor)
        if refs.index(actor) >= place or supervisor.actor_class.on_stop is not pykka.Actor.on_stop:  # that hook may use the actor
            return
        self._older |= dict.fromkeys(refs[:place])
        later = dict.fromkeys(refs[place + 1 :])
        moved = [each for each in self._older if each == actor or each in later]
        for each in dict.fromkeys(moved) | later:
            pykka.ActorRegistry.unregister(each)
            pykka.ActorRegistry.register(each)
            if not each.is_alive():  # it has stopped meanwhile
                pykka.ActorRegistry.unregister(each)

    def _replace(self, before: _Instance | None, new: _Instance, registered: LightFuture, ref: Link) -> bool:
        """Stop the earlier receiver of a name, once the node has accepted the new one."""
        from coterie.topics.cluster_wide import await_beginning

        name = new.function.handler_name
        try:
            registered.get()
        except Exception:
            new.handler.stop(block=False)
            if before is not None:
                self._actors[name] = before
            raise
        new.function.registered = True
        if before is not None:
            before.handler.stop(block=False)
        with self._adding():
            if self._actors.get(name) is new:  # otherwise the class came later
                self._stop_class(name)
        if new.function.each == "cluster":
            await_beginning(ref, [name], REGISTER_PATIENCE)
        return True

    def _check_name(self, name: object, what: str) -> None:
        if isinstance(name, str) and name in self.topics:
            raise InvalidRequest(f"{what} and {self.topics[name]} have the same name {name!r}; pass another name=…")

    def _retire(self, name: str) -> _Instance | None:
        if (before := self._actors.pop(name, None)) is not None:
            self._replaced = [*(each for each in self._replaced if each.handler.is_alive()), before]
        return before

    def _stop_class(self, name: object) -> None:
        for host in self._hosts.get(name, ()) if isinstance(name, str) else ():
            host.actor_ref.stop(block=False)

    def _open_locks(self, ref: Link) -> Locks:
        locks = self._locks_of(ref)
        pykka.ActorRegistry.unregister(locks.open())  # `stop_all` would release the turns before it stops their actors
        return locks

    # -- topic functions --------------------------------------------------------------------------------------------------------

    def add_topic(self, function: TopicFunction, works: bool) -> None:
        """Add a function. It starts now if the node runs, and this process `works`."""
        function = self.topics[function.handler_name] = copy.copy(function)  # the nodes of a `LocalCluster` share the original
        function.node = self._await_node
        if works:
            self._start([function])

    def _await_node(self) -> Link:
        """Return the link. A function may get records before the start has ended."""
        try:
            return self._attached.get(timeout=START_PATIENCE)
        except pykka.Timeout:
            raise NoQuorum("the node has not started") from None

    def start_topics(self) -> None:
        """Start the functions with which the node has not started."""
        self._start([function for function in self.topics.values() if function not in self._configured])

    def take_turns_in_child(self) -> None:
        """Start the functions with `each="cluster"` after a fork, like the others."""
        if (ref := self._ref) is not None and ref.is_alive():
            for function in tuple(self.topics.values()):
                if function.each == "cluster" and function.handler_name not in self._turns:
                    self._register(function, ref)

    def await_inherited(self, ref: Link) -> None:
        """Wait until the node has registered the handlers of a forked child."""
        if self._given or self.topics:  # the child sends no request before that
            self._await_registrations(ref.ask(GetFailure(), block=False))

    def _start(self, functions: list[TopicFunction]) -> None:
        if (ref := self._ref) is None:
            return
        for function in functions:
            self._register(function, ref)
        if names := [function.handler_name for function in functions if function.each == "cluster"]:
            from coterie.topics.cluster_wide import await_beginning

            begun = run_in_thread("turns", partial(await_beginning, ref, names, REGISTER_PATIENCE))
            self.registering.append(begun)  # until they have positions
            begun.on_done(partial(self.registering.remove, begun))
        self._await_registrations()

    def _register(self, function: TopicFunction, ref: Link) -> None:
        from coterie.actors.handler import ObjectHandler  # the start of the node has imported it

        name = function.handler_name
        self._stop_class(name)
        if (before := self._retire(name)) is not None:
            before.handler.stop(block=False)
        if (replaced := self._turns.pop(name, None)) is not None:
            replaced.stop(block=False)  # it releases the lock after its current records
        if function.each == "cluster":
            with IMPORTING:
                from coterie.topics.cluster_wide import TurnHandler

            shutdown.watch_main_thread()
            self.shell.add(ref, "function", name)
            handler = self._turns[name] = TurnHandler.start(function, ref, self._locks_of(ref))
        else:
            handler = ObjectHandler.start(function)
        self._handlers.append(handler)
        registered = ref.ask(RegisterHandler(handler), block=False)
        ref.set_handlers_for_children([*self._given, *self._on_each_host()])  # only now, because a child's first request starts them
        self.registering.append(registered)
        registered.on_done(partial(self._registered, function, registered))

    def _registered(self, function: TopicFunction, registered: LightFuture) -> None:
        self.registering.remove(registered)
        if registered.error is not None:
            LOG.error("%s gets no records: %s", function, describe(registered.error))

    def _await_registrations(self, *others: LightFuture) -> None:
        if self._blocking:
            with contextlib.suppress(pykka.Timeout):  # a busy node registers the function later
                gather((*self.registering, *others)).get(timeout=REGISTER_PATIENCE)

    def _on_each_host(self) -> list[TopicFunction]:
        return [function for function in self.topics.values() if function.each != "cluster"]

    # -- start and stop ---------------------------------------------------------------------------------------------------------

    def configure(self, config: Config, works: bool) -> Config:
        """Return the configuration with a handler for each topic function."""
        self.config = config
        if self._attached.done:
            self._attached = LightFuture()
        given = config.app_handlers
        self._given = list(given) if isinstance(given, (list, tuple)) else [] if given is None else [given]
        self._configured = self._on_each_host() if works else []
        return attrs.evolve(config, app_handlers=[*self._given, *self._configured]) if self._configured else config

    def attach(self, node: str, ref: Link) -> None:
        """Use a node that has started."""
        self._node = node
        self._ref = ref
        if self._attached.done:
            self._attached = succeeded(ref)
        else:
            self._attached.set(ref)

    def detach(self) -> None:
        """Start no further functions with the current node."""
        self._ref = None

    def forget(self) -> None:
        """Forget the actors of the parent process after a fork."""
        if in_thread(self._ref):  # only the reference of a shared node works in a child
            self.detach()
        self.registering = []
        self._locks = None
        self._clear()

    def exempt_caller(self) -> None:
        """Don't wait for the calling actor, because it waits for the node's stop."""
        for function, _ in self._instances():
            function.exempt_caller()

    def drain(self, ref: Link) -> None:
        """Let all receivers finish while they can still use the node and their turns."""
        from coterie.actors.handler_registration import finish_records

        self.exempt_caller()
        until = time.monotonic() + GRACE
        hosts = self._all_hosts()
        instances = self._instances()
        for host in hosts:
            host.leave()
        for function, _ in instances:
            function.grace_left()  # all grace periods pass together
        finish_records((*ref.handlers(), *self._handlers), HANDLER_PATIENCE)
        for host in hosts:
            host.drain()
        for function, handler in instances:
            if function.each == "cluster":
                finish_records([handler], function.grace_left())
            function.await_end()
        finish_records(tuple(self._turns.values()), until - time.monotonic())

    def close_locks(self) -> None:
        """Give up all turns."""
        if self._locks is not None:
            self._locks.close()

    def close(self) -> None:
        """Stop the handlers without waiting. Call this after the node has stopped."""
        handlers, hosts, engine = self._handlers, self._all_hosts(), self._engine
        self._clear()
        for handler in (*handlers, *(host.actor_ref for host in hosts)):
            handler.stop(block=False)
        if engine is not None:
            gather([host.ended for host in hosts]).on_done(partial(engine.ref.stop, block=False))
        self.close_locks()
        self._locks = None


def is_actor_class(given: object) -> bool:
    """Return whether this is a class of which the cluster can run one instance."""
    return isinstance(given, type) and issubclass(given, pykka.Actor) and not issubclass(given, Actor)


def _log_refusal(message: RegisterHandler, registered: LightFuture[bool]) -> None:
    if isinstance(registered.error, CoterieError):
        LOG.error("this process can't run the actor %r: %s", message.name, describe(registered.error))


def check_arguments(message: RegisterHandler) -> None:
    """Check the options that only a class takes. Raises InvalidRequest."""
    args: object = message.args
    kwargs: object = message.kwargs
    if not isinstance(args, Sequence) or isinstance(args, str | bytes):
        raise InvalidRequest(f"args is a {type(args).__name__}; give the constructor's arguments as a list or a tuple")
    if not isinstance(kwargs, Mapping):
        raise InvalidRequest(f"kwargs is a {type(kwargs).__name__}; give the constructor's keyword arguments as a dict")
    if (args or kwargs) and not is_actor_class(message.ref):
        raise InvalidRequest("args and kwargs are for the constructor of a class; register the class, or pass them to its start()")
    if message.each == "key" and not is_actor_class(message.ref):
        raise InvalidRequest('with each="key", the cluster starts an instance for each key; register the class of a ClusterActor')
    if message.row_budget is not None and not is_actor_class(message.ref):
        raise InvalidRequest("row_budget is an option of a class with rows; register the class, or leave it out")
    if (message.history, message.history_budget) != (None, None) and not is_actor_class(message.ref):
        raise InvalidRequest("history is an option of a class, whose messages the cluster stores; register the class, or leave it out")
    if message.keep is not None and not is_actor_class(message.ref):
        raise InvalidRequest("keep is an option of a class, whose messages the cluster stores; register the class, or leave it out")
    for option in ("backoff", "max_backoff", "timeout", "concurrency"):
        if getattr(message, option) is not None and not is_actor_class(message.ref):
            raise InvalidRequest(f"{option} is an option of a class; register the class, or use the node's repl_attempts and repl_retry")


def grace_of(message: RegisterHandler) -> float:
    try:
        return GRACE if message.grace is None else min(seconds(message.grace), LONGEST)
    except ValueError as error:
        raise InvalidRequest(f"grace={message.grace!r:.80}: {error}") from None
