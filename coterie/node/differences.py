"""Acts on the verdicts of `comparison`, and on the operator's `coterie replace`.

An odd replica stands aside through its `Fitness`. `damage` replaces its files, if its check finds damage or an operator asks.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable
from functools import partial

from coterie.actors.errors import InvalidRequest
from coterie.actors.quorum.topology import Observed
from coterie.actors.runtime import LightFuture, WhenDone, run_in_thread
from coterie.node.damage import DamageControl
from coterie.node.fitness import sound_members
from coterie.node.ipc.messages import Replace, Replacement
from coterie.node.messages import Compared, DamageSuspected, SetProblem
from coterie.node.start import Components
from coterie.proto import warning_kinds
from coterie.state.messages import StoreState


class Differences:
    """Runs in the supervisor's thread."""

    def __init__(
        self,
        components: Components,
        observed: Observed,
        damage: DamageControl,
        set_problem: Callable[[SetProblem], None],
        when_done: WhenDone,
    ) -> None:
        self._components = components
        self._observed = observed
        self._damage = damage
        self._set_problem = set_problem
        self._when_done = when_done
        self._differs = False

    @property
    def reason(self) -> str:
        """Why this node stands aside, or "". Any thread may read it."""
        odd = self._components.comparison.odd
        return odd and f"its shared state differs from that of the other replicas: {odd}"

    @property
    def heirs(self) -> list[str]:
        """The voters that should lead instead of this node, because it is odd."""
        observed = self._observed
        if not self.reason:
            return []
        sound = sound_members(observed.membership.members) - observed.raft.doubtful - observed.raft.silent - {observed.me}
        return sorted(voter.id for voter in observed.topology.voters if voter.id in sound)

    def compared(self, message: Compared) -> None:
        """Show a new verdict, and check the files once for it."""
        me = self._observed.me
        directory = self._components.data_path
        command = f"coterie replace --data {shlex.quote(str(directory))}"
        odd = undecided = ""
        if message.odd:
            remedy = f"run `{command}` on its host" if directory is not None else "restart it"
            odd = f"{me} is the odd replica, and serves no clients: {message.odd}. To give it the state of the others, {remedy}"
        if message.rivals:
            undecided = (
                f"the shared state of {me} differs from that of {' and '.join(message.rivals)}, and no majority tells which is right. "
                "All keep serving. Start any voter that is down, or run `coterie replace --keep` on the host that you trust"
            )
        self._set_problem(SetProblem("replica_odd", warning_kinds.REPLICA_ODD(odd)))
        self._set_problem(SetProblem("replicas_differ", warning_kinds.REPLICAS_DIFFER(undecided)))
        differed, self._differs = self._differs, bool(odd or undecided)
        if self._differs and not differed:
            self._damage.suspected(DamageSuspected("the replicas have written different data", is_reported=True))

    def replace(self, message: Replace, reply: LightFuture, restarts: bool) -> None:
        """Resolve `reply` with a `Replacement`, or with InvalidRequest.

        Args:
            restarts: Whether anything would start the node again.
        """
        me = self._observed.me
        comparison = self._components.comparison
        if not self._components.stores:
            raise InvalidRequest(f"{me} has no data directory; restart it, and it gets the state of the others")
        if message.keep:
            self._when_done(run_in_thread(f"{me}/comparison", comparison.keep), partial(self._kept, reply))
        elif obstacle := self._damage.obstacle_to_replacing():
            raise InvalidRequest(f"{me} keeps its files, because {obstacle}")
        else:
            self._when_done(run_in_thread(f"{me}/comparison", comparison.permit_replacement), partial(self._permitted, reply, restarts))

    def _kept(self, reply: LightFuture, kept: LightFuture) -> None:
        if kept.error is not None:
            reply.fail(kept.error)
            return
        # The others get the stored state and replay the rest, which might not repeat the difference.
        stored = self._components.replication.state.ask(StoreState(), block=False)
        stored.on_done(lambda: reply.set(Replacement(self._observed.me, overruled=tuple(kept.get()))))

    def _permitted(self, reply: LightFuture, restarts: bool, permitted: LightFuture) -> None:
        if permitted.error is not None:
            reply.fail(permitted.error)
            return
        self._damage.replace()
        reply.set(Replacement(self._observed.me, restarts))
