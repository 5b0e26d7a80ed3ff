"""Downloads the swarm's *state* (parameters and momentum) to a joining node from donors.

The state arrives in fragments, from two donors at a time. Any donor can send any fragment, so if a donor is lost, its
requests go to another donor. Fragments are kept in memory only. Donors keep training during the download, so the
fragments come from different training steps. Such a mixture is usually better than a single donor's snapshot.

A few secretly chosen fragments are *audited*: each is requested from two donors. When all fragments are loaded, the
trainer evaluates the state with and without each donor's fragments (donor_check.py). Until the state passes this
comparison, the node stays in phase JOINING, and neither serves nor averages its model. If the state passes but is far
less accurate than the members report, the most suspicious donor's fragments are downloaded again from other donors, up
to REFETCHES_MAX times.

A user's training loop prefers donors whose learning rate and inputs resemble its own (members/scales.py), since the
others may have made a mistake that has spoilt their models.

In order, a joining node reads its ticket, connects to a member, requests the member list, downloads the state, compares
the donors, and starts training.
"""

import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice, takewhile

from gossip.swarm.protocol.ending.stopping import has_ended
from gossip.swarm.protocol.interface.bookkeeping import Backoff, SmoothedTime
from gossip.swarm.protocol.interface.events import CompareDonors, DonorsCompared, Effect, Emit, LoadFragment, Send
from gossip.swarm.protocol.interface.messages import FragmentRequest, Header, MembersRequest, Update
from gossip.swarm.protocol.members.membership import Membership, is_alive_with_model
from gossip.swarm.protocol.members.scales import do_scales_differ, has_diverged, is_larger, with_normalised_inputs
from gossip.swarm.protocol.newcomers.donating import PENDING_DIFFERENCES_MAX
from gossip.swarm.protocol.newcomers.donor_check import distrusted_donors, find_suspicious_donor
from gossip.swarm.protocol.run_state.progress import RunProgress

PARALLEL_DONORS = 2  # number of donors that are used in parallel
PENDING_REQUESTS_MAX = (
    3  # maximum number of pending requests per donor: enough to hide the latency without a long queue at the donor
)
# Fragments that are sent as differences from the initial weights are small, so more requests may be pending, up to this
# many bytes.
PENDING_BYTES_MAX = 250_000
SLOW_FRAGMENT_S = 0.3  # a donor that takes longer per fragment gets one request at a time
AUDITED_FRAGMENT_COUNT = (
    2  # number of fragments that are requested from COPIES_PER_AUDITED_FRAGMENT donors each, to compare the donors
)
COPIES_PER_AUDITED_FRAGMENT = 2
SECOND_COPY_TIMEOUT_S = 10.0  # how long to wait for the second copy of an audited fragment if its donor is busy
REFETCHES_MAX = 4  # how often a suspicious donor's part is fetched again; after that the state is accepted as it is
SUSPECT_BACKOFF_S = 20.0  # time until a suspicious donor may be asked again, in case no other donor remains
# Initial, minimum and maximum timeout for a donor's next fragment. The initial value suits 0.25 Mbit/s. The timeout
# then adapts to the measured time between the donor's fragments, as in RFC 6298. Once one donor is measured, its
# timeout also replaces the initial value for the other donors. Short timeouts matter: while we wait for a lost
# fragment, the swarm trains on, and our other fragments can become too stale to be averaged.
TIMEOUT_FIRST_S = 5.0
TIMEOUT_MIN_S = 1.0
TIMEOUT_MAX_S = 60.0
# Wait before a donor that refused or timed out is asked again: doubles each time, up to the maximum.
BACKOFF_FIRST_S = 0.5
BACKOFF_MAX_S = 10.0
CHECK_EVERY_S = 1.0  # interval at which the availability of donors is checked
LATE_REQUESTS_MAX = 64  # this many timed-out requests are remembered, so that a late fragment is still accepted
# Initial and maximum time between requests for a member list, while we know too few donors.
MEMBER_LIST_INTERVAL_FIRST_S = 1.0
MEMBER_LIST_INTERVAL_MAX_S = 10.0
# The download is abandoned after this long without any live member that has a state. One minute is enough for a crashed
# member to restart from its checkpoint. If some fragments have already arrived, the wait is longer, since the cause may
# be a network partition.
NO_DONOR_TIMEOUT_S = 60.0
NO_DONOR_MID_DOWNLOAD_TIMEOUT_S = 600.0
# While there is no donor, a `no_donor` event is logged after REPORT_FIRST_S, and then every REPORT_EVERY_S.
REPORT_FIRST_S = 5.0
REPORT_EVERY_S = 20.0
RUN_ENDED_DURING_DOWNLOAD = "the run ended before this node had its state"


@dataclass(slots=True)
class _DonorRecord:
    """One donor: its open requests, measured speed and back-off."""

    requests: dict[int, float] = field(default_factory=dict)  # fragment -> time of the request, oldest first
    progress_at: float = 0.0  # when the last fragment arrived or, before that, when the first request was sent
    timeout_s: float = 0.0  # 0 until its first fragment or timeout
    interval: SmoothedTime = field(default_factory=SmoothedTime)  # time between two fragments from this donor
    backoff: Backoff = field(default_factory=lambda: Backoff(BACKOFF_FIRST_S))
    is_distrusted: bool = False
    model_samples: float = 0.0  # how far its model had come at its latest fragment
    window: int = PENDING_REQUESTS_MAX

    def on_fragment(self, asked_at: float, now: float) -> None:
        """Update the timeout and reset the back-off after a fragment has arrived."""
        self.interval.measure(now - max(asked_at, self.progress_at))
        self.timeout_s = min(TIMEOUT_MAX_S, max(TIMEOUT_MIN_S, self.interval.timeout_estimate_s))
        self.progress_at = now
        self.backoff = Backoff(BACKOFF_FIRST_S)

    def back_off(self, now: float, rng: random.Random) -> None:
        """Start a back-off, unless one is already running."""
        if self.backoff.until <= now:
            self.backoff.fail(now, BACKOFF_MAX_S, rng)


class Joiner:
    """Downloads the fragments of the swarm's state. `is_done` is set once they have passed the donor comparison."""

    def __init__(
        self,
        fragments: int,
        membership: Membership,
        rng: random.Random,
        is_out_of_reach: Callable[[bytes, float], bool] = lambda peer, now: False,
        digests: Sequence[bytes] = (),
        least_samples: float = 0.0,
    ) -> None:
        """Prepare a download.

        Args:
            fragments: The number of fragments; 0 if there is nothing to download.
            membership: The member table.
            rng: Chooses the donors and the audited fragments.
            is_out_of_reach: Returns whether a member is unreachable. It is then not waited for as a second donor.
            digests: Digests of our initial weights, by fragment. If given, donors may send differences from these.
            least_samples: Members whose models have not come this far are no donors.
        """
        self._least_samples = least_samples
        self._digests = digests
        self._is_out_of_reach = is_out_of_reach
        self._membership = membership
        self._rng = rng
        self._audited_fragments = sorted(rng.sample(range(fragments), min(AUDITED_FRAGMENT_COUNT, fragments)))
        self._unrequested_fragments = deque(index for index in range(fragments) if index not in self._audited_fragments)
        # For each fragment, the donors from which a copy of it has arrived.
        self._copies: list[list[bytes]] = [[] for _ in range(fragments)]
        self._missing_count = fragments  # number of fragments that have not arrived from any donor
        self._fragments_being_loaded: dict[tuple[bytes, int], bool] = {}
        self._late_requests: dict[tuple[bytes, int], bool] = {}
        self._donor_records: dict[bytes, _DonorRecord] = {}
        self._suggested_donors: tuple[bytes, ...] = ()
        self._avoided_donors: set[bytes] = set()  # their scales differ from ours, and another donor's do not
        self._is_comparing = False
        self._refetches = 0
        # The members' accuracies when the first fragment arrived. Later values would be an unfair baseline, because the
        # members improve a lot during a slow download.
        self._accuracies: list[float] = []
        self._complete_since = math.inf  # since when we have had at least one copy of every fragment
        self._no_donor_since = math.inf
        self._report_at = math.inf
        self._member_list_requested_at = -math.inf
        self._member_list_interval_s = MEMBER_LIST_INTERVAL_FIRST_S
        self._ticked_at = -math.inf
        self.is_done = fragments == 0

    @property
    def donors(self) -> dict[bytes, int]:
        """The number of fragments received from each donor."""
        return dict(Counter(peer for copies in self._copies for peer in copies))

    @property
    def donors_samples(self) -> list[float]:
        """The progress of each donor's model, in the recipe's samples."""
        return [self._donor_records[peer].model_samples for peer in self.donors]

    @property
    def share(self) -> float:
        """The fraction of the fragments that have arrived, from 0 to 1."""
        return 1.0 - self._missing_count / max(1, len(self._copies))

    @property
    def has_no_donor(self) -> bool:
        """Whether no live member could serve a state at the last check."""
        return self._no_donor_since < math.inf

    def active_donors(self) -> list[bytes]:
        """Return the donors with open requests."""
        return [peer for peer, record in self._donor_records.items() if record.requests]

    def give_up_reason(self, progress: RunProgress, now: float, is_stopped: bool = False) -> str:
        """Return the reason to abandon the download, as a message for the user, or "" if it can still succeed."""
        if self.is_done or self._no_donor_since == math.inf:
            return ""
        members = self._membership.members
        if progress.is_over or is_stopped or any(has_ended(members[key]) for key in members.ending_members):
            return RUN_ENDED_DURING_DOWNLOAD
        has_some_fragments = self._missing_count < len(self._copies)
        no_donor_s = now - self._no_donor_since
        if no_donor_s < (NO_DONOR_MID_DOWNLOAD_TIMEOUT_S if has_some_fragments else NO_DONOR_TIMEOUT_S):
            return ""
        distrusted = sum(record.is_distrusted for record in self._donor_records.values())
        if distrusted:
            return (
                f"no member gave a state better than an untrained one ({distrusted} tried, {no_donor_s:.0f} s waited)"
            )
        return (
            f"for {no_donor_s:.0f} s no live member of this swarm has had a model to send: "
            "join again when a member has a model"
        )

    def next_deadline(self) -> float:
        if self.is_done:
            return math.inf
        timeouts = [
            record.progress_at + self._timeout_s(record) for record in self._donor_records.values() if record.requests
        ]
        backoff_ends = [
            record.backoff.until for record in self._donor_records.values() if record.backoff.until > self._ticked_at
        ]
        return min((self._ticked_at + CHECK_EVERY_S, *timeouts, *backoff_ends))

    # -- Inputs --------------------------------------------------------------------------------------

    def on_tick(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if self.is_done:
            return []
        self._ticked_at = now
        linked = list(linked)
        effects: list[Effect] = []
        for peer, record in self._donor_records.items():
            if record.requests and record.progress_at + self._timeout_s(record) <= now:
                effects += self._on_timeout(peer, record, now)
        return (
            effects
            + self._request_member_list(now, linked)
            + self._track_time_without_donor(now)
            + self._compare_donors_or_request_fragments(now, linked)
        )

    def on_link_up(self, peer: bytes, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if self.is_done:
            return []
        effects: list[Effect] = [] if self._knows_enough_donors() else [Send(peer, MembersRequest())]
        return effects + self._compare_donors_or_request_fragments(now, linked)

    def on_members(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Look for new donors after the member table has changed."""
        return self._compare_donors_or_request_fragments(now, linked)

    def on_fragment(self, peer: bytes, header: Header, body: bytes, now: float) -> list[Effect]:
        index = header.number
        record = self._donor_records.get(peer)
        was_asked = record is not None and index in record.requests
        is_late = self._late_requests.pop((peer, index), False)
        effects: list[Effect] = []
        if record is not None and was_asked:
            # Messages arrive in order, so the replies to older pending requests must have been dropped.
            older = list(takewhile(lambda requested_index: requested_index != index, record.requests))
            effects += self._give_up(peer, older, "a later fragment arrived first")
            record.on_fragment(record.requests.pop(index), now)
            if self._digests:
                window_limit = min(
                    PENDING_BYTES_MAX / max(1, len(body)), SLOW_FRAGMENT_S / max(1e-6, record.interval.mean_s)
                )
                record.window = max(PENDING_REQUESTS_MAX, min(PENDING_DIFFERENCES_MAX, int(window_limit)))
        if not (was_asked or is_late) or not self._needs_fragment(peer, index):
            return [*effects, Emit("fragment_dropped", {"peer": peer.hex()[:8], "index": index})]
        if is_late and index in self._unrequested_fragments:
            self._unrequested_fragments.remove(index)
        if index not in self._audited_fragments:
            for other in self._donor_records.values():
                other.requests.pop(index, None)
        self._fragments_being_loaded[peer, index] = True
        self._donor_records[peer].model_samples = header.progress
        return [*effects, LoadFragment(peer, header, body, keep=index in self._audited_fragments)]

    def on_loaded(self, peer: bytes, index: int, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if not self._fragments_being_loaded.pop((peer, index), False):
            return []  # the fragment belongs to an earlier, abandoned download
        if not self._accuracies:
            self._accuracies = [
                member.status.accuracy for member in self._membership.members.values() if is_alive_with_model(member)
            ]
        if not self._copies[index]:
            self._missing_count -= 1
        self._copies[index].append(peer)
        return self._compare_donors_or_request_fragments(now, linked)

    def on_refusal(
        self, peer: bytes, index: int, code: str, others: Sequence[Update], now: float, linked: Iterable[bytes]
    ) -> list[Effect]:
        """Back off from a donor that refused. `others` are the donors it suggests, already in the member table."""
        if self.is_done:
            return []
        self._suggested_donors = tuple(update.key for update in others)
        record = self._donor_records.setdefault(peer, _DonorRecord())
        if record.requests.pop(index, None) is not None:
            self._requeue(index)
        record.back_off(now, self._rng)
        return [
            Emit("donor_refused", {"peer": peer.hex()[:8], "code": code}),
            *self._compare_donors_or_request_fragments(now, linked),
        ]

    def on_unreadable(self, peer: bytes, index: int, code: str, now: float) -> list[Effect]:
        if not self._fragments_being_loaded.pop((peer, index), False):
            return []
        self._donor_records[peer].back_off(now, self._rng)
        return self._on_fragment_lost(peer, index, code)

    def on_link_down(self, peer: bytes, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Request the outstanding fragments of `peer` from other donors immediately."""
        record = self._donor_records.get(peer)
        if self.is_done or record is None:
            return []
        requests = record.requests
        record.requests = {}
        effects = [effect for index in requests for effect in self._on_fragment_lost(peer, index, "link lost")]
        return effects + self._compare_donors_or_request_fragments(now, linked)

    def diverged_donor(self, comparison: DonorsCompared) -> bytes | None:
        """Return the only donor if its model has diverged, and no other member's scales are as large; else None."""
        if not self._is_comparing or len(self.donors) != 1:
            return None
        (donor,) = self.donors
        scales = with_normalised_inputs(self._membership.status.scales)
        members = filter(is_alive_with_model, self._membership.members.values())
        if [member.key for member in members if is_larger(member.status.scales, scales)] != [donor]:
            return None
        status = self._membership.members[donor].status
        return donor if has_diverged(status.scales, scales, comparison.growth, status.step) else None

    def on_compared(self, comparison: DonorsCompared, now: float, linked: Iterable[bytes]) -> list[Effect]:
        if not self._is_comparing:
            return []
        self._is_comparing = False
        linked = list(linked)
        fields = {
            "losses": {entry.peer.hex()[:8]: _rounded(entry.loss) for entry in comparison.losses},
            "losses_without": {entry.peer.hex()[:8]: _rounded(entry.loss_without) for entry in comparison.losses},
            "loss_untrained": _rounded(comparison.untrained),
        }
        effects: list[Effect] = [Emit("donors_compared", fields)]
        distrusted = distrusted_donors(comparison)
        suspect = None if distrusted else self._suspicious_donor(comparison, now, linked)
        if suspect is not None:
            return (
                effects
                + self._refetch_from_others(suspect, comparison.accuracy, now)
                + self._compare_donors_or_request_fragments(now, linked)
            )
        if not distrusted:
            self.is_done = True
            donors = {peer.hex()[:8]: count for peer, count in self.donors.items()}
            audited = [
                index for index in self._audited_fragments if len(self._copies[index]) == COPIES_PER_AUDITED_FRAGMENT
            ]
            return [*effects, Emit("state_received", {"donors": donors, "audited": len(audited)})]
        for entry in comparison.losses:
            if entry.peer in distrusted:
                losses = {"loss": _rounded(entry.loss), "loss_without": _rounded(entry.loss_without)}
                effects += self._distrust(entry.peer, losses | {"loss_untrained": _rounded(comparison.untrained)})
        return effects + self._track_time_without_donor(now) + self._compare_donors_or_request_fragments(now, linked)

    # -- Choice of donors ----------------------------------------------------------------------------

    def peers_to_dial(self, now: float, linked: Iterable[bytes]) -> list[bytes]:
        """Return members to dial if too few donors are connected. Members suggested in a refusal come first."""
        if self.is_done or self._is_comparing:
            return []
        linked = dict.fromkeys(linked)
        donors_needed = PARALLEL_DONORS - len(
            [peer for peer in linked if self._is_available(peer, now) and self._has_pending_or_new_request(peer)]
        )
        if donors_needed <= 0:
            return []
        unlinked = (peer for peer in self._membership.members if peer not in linked)
        candidates = [
            peer for peer in unlinked if self._is_available(peer, now) and self._has_fragment_to_request_from(peer)
        ]
        self._rng.shuffle(candidates)
        return sorted(candidates, key=lambda peer: peer not in self._suggested_donors)[:donors_needed]

    def _is_available(self, peer: bytes, now: float) -> bool:
        record = self._donor_records.get(peer)
        return self._can_donate(peer) and (record is None or record.backoff.until <= now)

    def _avoid_donors_with_other_scales(self, now: float) -> None:
        """Stop using donors whose scales differ from ours, and discard their fragments, if another donor is left."""
        scales = with_normalised_inputs(self._membership.status.scales)
        if not scales:
            return
        self._avoided_donors = set()
        members = self._membership.members
        donors = set(filter(self._can_donate, members))
        differing = [key for key in members if key in donors and do_scales_differ(members[key].status.scales, scales)]
        if differing and not all(self._is_out_of_reach(key, now) for key in donors.difference(differing)):
            self._avoided_donors = set(differing)
            for key in differing:
                self._discard_fragments_from(key)

    def _can_donate(self, peer: bytes) -> bool:
        record = self._donor_records.get(peer)
        member = self._membership.members.get(peer)
        if member is None or member.status.is_ignored or peer in self._avoided_donors:
            return False
        if member.status.swarm_samples < self._least_samples:
            return False
        return is_alive_with_model(member) and (record is None or not record.is_distrusted)

    def _knows_enough_donors(self) -> bool:
        """Return whether at least PARALLEL_DONORS members can serve the state. Counting stops at that number."""
        return (
            sum(1 for _ in islice(filter(self._can_donate, self._membership.members), PARALLEL_DONORS))
            == PARALLEL_DONORS
        )

    def _has_pending_or_new_request(self, peer: bytes) -> bool:
        record = self._donor_records.get(peer)
        return self._has_fragment_to_request_from(peer) or (record is not None and bool(record.requests))

    def _has_fragment_to_request_from(self, peer: bytes) -> bool:
        return bool(self._unrequested_fragments) or any(
            self._wants_copy(peer, index) for index in self._audited_fragments
        )

    def _wants_copy(self, peer: bytes, index: int) -> bool:
        """Return whether to ask `peer` for a copy of this audited fragment, counting copies already requested."""
        pending_donors = [donor for donor, record in self._donor_records.items() if index in record.requests]
        return (
            len(pending_donors) + self._copy_count(index) < COPIES_PER_AUDITED_FRAGMENT
            and peer not in pending_donors
            and self._needs_fragment(peer, index)
        )

    def _needs_fragment(self, peer: bytes, index: int) -> bool:
        has_copy = peer in self._copies[index] or (peer, index) in self._fragments_being_loaded
        copies_needed = COPIES_PER_AUDITED_FRAGMENT if index in self._audited_fragments else 1
        return not self._is_comparing and not has_copy and self._copy_count(index) < copies_needed

    def _copy_count(self, index: int) -> int:
        return len(self._copies[index]) + sum(loading == index for _, loading in self._fragments_being_loaded)

    def _request_fragments(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Request fragments from up to PARALLEL_DONORS members, until their windows are full."""
        candidates = [
            peer for peer in linked if self._is_available(peer, now) and self._has_pending_or_new_request(peer)
        ]
        active_donors = self.active_donors()
        others = [peer for peer in candidates if peer not in active_donors]
        self._rng.shuffle(others)
        donors = ([peer for peer in candidates if peer in active_donors] + others)[:PARALLEL_DONORS]
        effects: list[Effect] = []
        for turn in range(PENDING_DIFFERENCES_MAX * len(donors)):
            donor = donors[turn % len(donors)]
            record = self._donor_records.setdefault(donor, _DonorRecord())
            # Send a new donor a single request, to see whether it serves us. A slow donor also gets one request at a
            # time, because a queue of fragments would delay its liveness probes.
            window = record.window if 0 < record.interval.mean_s < SLOW_FRAGMENT_S else 1
            if len(record.requests) < window and self._has_fragment_to_request_from(donor):
                copies = [index for index in self._audited_fragments if self._wants_copy(donor, index)]
                index = copies[0] if copies else self._unrequested_fragments.popleft()
                record.progress_at = record.progress_at if record.requests else now
                record.requests[index] = now
                effects.append(Send(donor, FragmentRequest(index, self._digests[index] if self._digests else b"")))
        return effects

    def _request_member_list(self, now: float, linked: list[bytes]) -> list[Effect]:
        """Request a peer's member list if we know too few donors. The list is large, so requests back off."""
        if now < self._member_list_requested_at + self._member_list_interval_s:
            return []
        self._member_list_requested_at = now
        if not linked or self._knows_enough_donors():
            return []
        self._member_list_interval_s = min(MEMBER_LIST_INTERVAL_MAX_S, 1.5 * self._member_list_interval_s)
        return [Send(self._rng.choice(linked), MembersRequest())]

    # -- Progress ------------------------------------------------------------------------------------

    def _compare_donors_or_request_fragments(self, now: float, linked: Iterable[bytes]) -> list[Effect]:
        """Start the comparison if all fragments are here, else request what is missing."""
        if self._is_comparing or self.is_done:
            return []
        self._avoid_donors_with_other_scales(now)
        if self._fragments_being_loaded or self._missing_count:
            self._complete_since = math.inf
            return self._request_fragments(now, linked)
        self._complete_since = min(self._complete_since, now)
        fragments_lacking_copy = [
            index for index in self._audited_fragments if len(self._copies[index]) < COPIES_PER_AUDITED_FRAGMENT
        ]
        members = self._membership.members if fragments_lacking_copy else ()
        others = (peer for peer in members if self._can_donate(peer) and not self._is_out_of_reach(peer, now))
        has_second_donor = any(peer not in self._copies[index] for peer in others for index in fragments_lacking_copy)
        if has_second_donor and now < self._complete_since + SECOND_COPY_TIMEOUT_S:
            return self._request_fragments(now, linked)
        self._is_comparing = True
        for record in self._donor_records.values():
            record.requests.clear()
        return [CompareDonors(tuple(self.donors))]

    def _track_time_without_donor(self, now: float) -> list[Effect]:
        """Track how long no live member has been able to serve a state, and log this periodically."""
        if any(map(self._can_donate, self._membership.members)):
            self._no_donor_since = self._report_at = math.inf
            return []
        if self._no_donor_since == math.inf:
            self._no_donor_since = now
            self._report_at = now + REPORT_FIRST_S
        if now < self._report_at:
            return []
        self._report_at = now + REPORT_EVERY_S
        total = len(self._copies)
        fields = {
            "seconds": round(now - self._no_donor_since, 1),
            "fragments": total - self._missing_count,
            "of": total,
        }
        return [Emit("no_donor", fields)]

    def _timeout_s(self, record: _DonorRecord) -> float:
        """Return a donor's timeout. A new donor gets the longest timeout of any donor, up to TIMEOUT_FIRST_S."""
        measured = (entry.timeout_s for entry in self._donor_records.values() if entry.interval.mean_s)
        return record.timeout_s or min(TIMEOUT_FIRST_S, max(measured, default=math.inf))

    def _on_timeout(self, peer: bytes, record: _DonorRecord, now: float) -> list[Effect]:
        record.timeout_s = min(TIMEOUT_MAX_S, 2 * self._timeout_s(record))
        record.back_off(now, self._rng)
        return self._give_up(peer, list(record.requests), "no answer in time")

    def _give_up(self, peer: bytes, indices: list[int], why: str) -> list[Effect]:
        """Ask for these fragments again, but accept them from `peer` if they still come."""
        for index in indices:
            del self._donor_records[peer].requests[index]
            self._late_requests[peer, index] = True
            if len(self._late_requests) > LATE_REQUESTS_MAX:
                del self._late_requests[next(iter(self._late_requests))]
        return [effect for index in indices for effect in self._on_fragment_lost(peer, index, why)]

    def _requeue(self, index: int) -> None:
        if index not in self._audited_fragments:
            self._unrequested_fragments.append(index)

    def _on_fragment_lost(self, peer: bytes, index: int, reason: str) -> list[Effect]:
        self._requeue(index)
        return [Emit("fragment_lost", {"peer": peer.hex()[:8], "index": index, "why": reason})]

    def _distrust(self, peer: bytes, fields: dict[str, float | None]) -> list[Effect]:
        """Discard all fragments from `peer`, and never ask that peer again."""
        self._donor_records[peer].is_distrusted = True
        return [
            Emit(
                "donor_distrusted", {"peer": peer.hex()[:8], "fragments": self._discard_fragments_from(peer), **fields}
            )
        ]

    def _suspicious_donor(self, comparison: DonorsCompared, now: float, linked: list[bytes]) -> bytes | None:
        """Return the donor whose fragments should be replaced; None if the state is good or no other donor is free."""
        suspect = find_suspicious_donor(comparison, self._accuracies)
        has_other_donor = any(peer != suspect and self._is_available(peer, now) for peer in linked)
        return suspect if has_other_donor and self._refetches < REFETCHES_MAX else None

    def _refetch_from_others(self, peer: bytes, accuracy: float, now: float) -> list[Effect]:
        """Discard all fragments from `peer`, and use only other donors for SUSPECT_BACKOFF_S."""
        self._refetches += 1
        self._donor_records[peer].backoff.until = now + SUSPECT_BACKOFF_S
        fields = {
            "peer": peer.hex()[:8],
            "fragments": self._discard_fragments_from(peer),
            "accuracy": round(accuracy, 4),
        }
        return [Emit("donor_doubted", fields)]

    def _discard_fragments_from(self, peer: bytes) -> int:
        """Discard and requeue all fragments from `peer`, and return their number."""
        discarded = [index for index, copies in enumerate(self._copies) if peer in copies]
        for index in discarded:
            self._copies[index].remove(peer)
            self._requeue(index)
            if not self._copies[index]:
                self._missing_count += 1
            self._complete_since = math.inf
        return len(discarded)


def _rounded(loss: float) -> float | None:
    return round(loss, 4) if math.isfinite(loss) else None
