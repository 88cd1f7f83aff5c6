"""Lets a site wait that has started before the sites that it needs."""

from collections.abc import Callable

import trio

from p2pfl_torrent.config import PeerConfig, SiteNames
from p2pfl_torrent.config.open_keys import is_given
from p2pfl_torrent.core.errors import JoinError
from p2pfl_torrent.core.peers import PeerId
from p2pfl_torrent.core.terms.genesis import RoundTerms
from p2pfl_torrent.core.user_events import PeerEvent, WaitingForMembers
from p2pfl_torrent.peer.node.swarm_discovery import (
    LONGEST_PAUSE,
    BootstrapUnreachableError,
    OtherRunError,
)

NEWCOMER_WAITS = "This site is new, so a site that has the previous run's model must start, too."
OTHER_RUN = "The others may still be in the previous run."
STILL_BUILDING = "The sites have agreed, and the others may still be building their models."
NEXT_EXPERIMENT = (
    "This program has run an experiment with this address, and waits until the site there begins "
    "its next one. If that site's program has no further experiment, stop this one. To leave a "
    "swarm and come back to it, a site needs a state_dir."
)
MAX_REPORTS = 8  # different reasons, which come from other peers


class EarlyStart:
    """Paces the searches for a swarm, for up to ``federate.join_timeout`` from now.

    Args:
        has_agreed: whether the sites have met in ``agree``.
        follows_experiment: whether they have met in an earlier experiment of this program.
    """

    def __init__(
        self,
        config: PeerConfig,
        terms: RoundTerms,
        local: PeerId,
        emit: Callable[[PeerEvent], None],
        *,
        has_agreed: bool,
        follows_experiment: bool,
    ) -> None:
        self._follows_experiment = follows_experiment
        self._has_agreed = has_agreed
        self._config, self._terms, self._emit = config, terms, emit
        self._others = tuple(PeerId(peer) for peer in config.swarm.sites.values() if peer != local)
        self._until = trio.current_time() + terms.join_timeout
        self._reported: set[str] = set()

    def has_met_other_run(self) -> bool:
        """Whether this site has reported that it waits for sites which are in another run."""
        return any(reason.startswith(OTHER_RUN) for reason in self._reported)

    async def pause_after(self, error: BootstrapUnreachableError | OtherRunError) -> None:
        """Pause after a failed search; raise JoinError if a mistake is the more likely cause."""
        config = self._config
        if self._follows_experiment:
            is_other_run = isinstance(error, OtherRunError)
            return await self.pause(f"{OTHER_RUN} {error}" if is_other_run else NEXT_EXPERIMENT)
        if isinstance(error, OtherRunError):
            if config.swarm.sites or config.swarm.newcomer or config.storage.previous_dir:
                return await self.pause(f"{OTHER_RUN} {error}")
        elif self._has_agreed:
            return await self.pause(f"{STILL_BUILDING} {error}")
        elif config.swarm.sites and not is_given(config, "topology.max_connection_attempts"):
            return await self.pause(str(error))
        raise JoinError(str(error)) from None

    async def pause(self, reason: str) -> None:
        """Report the reason if it is new, and pause; raise JoinError if the time is over."""
        left = self._until - trio.current_time()
        if left <= 0:
            raise JoinError(
                f"No site has begun the swarm within {self._terms.join_timeout:g} s "
                f"(federate.join_timeout). {reason}"
            ) from None
        if reason not in self._reported and len(self._reported) < MAX_REPORTS:
            self._reported.add(reason)
            advice, wanted = SiteNames(self._config).in_text(reason), max(2, self._terms.client_num)
            self._emit(WaitingForMembers(1, wanted, left, advice, self._others))
        await trio.sleep(LONGEST_PAUSE)
