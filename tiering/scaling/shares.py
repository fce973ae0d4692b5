"""Give each master of a Redis Cluster its share of the slots, while they are used.

Does not: choose them (scaling/plan/slots.py), or start and end servers.
"""

from __future__ import annotations

from collections.abc import Collection

from pydantic import SecretStr

from tiering import errors
from tiering.model.hash_slots import SLOTS
from tiering.scaling.plan.slots import plan_slots
from tiering.stores.redis.slots import finish_moves, homes, move_slots, read_topology
from tiering.stores.redis.topology import Topology


def share_out(url: SecretStr, without: Collection[int] = ()) -> int:
    """Have every master serve as many slots as the others; return how many keys went elsewhere.

    Args:
        url: of any node.
        without: ports of masters that are to have none.

    Raises:
        StoreUnavailable: a master does not answer. Nothing is lost; what was begun is ended by the next call.
    """
    topology = read_topology(url, with_empty=True)
    finished, count = finish_moves(url, topology)
    if finished:
        topology = read_topology(url, with_empty=True)
    moves = _moves(topology, without)
    masters = {master.node_id: master for master in topology.masters}
    where = homes(topology)
    return count + move_slots(
        url, [(slot, source, masters[target]) for slot, target in moves.items() if (source := where[slot]) is not None]
    )


def is_shared_out(url: SecretStr) -> bool:
    """Tell whether nothing is on its way, and every master has at least half of its share.

    Half: somebody may have evened out the masters' load, which is not the same for each slot.
    """
    topology = read_topology(url, with_empty=True)
    counts = [sum(end - begin + 1 for begin, end in master.slots) for master in topology.masters]
    return not topology.moving and min(counts) * len(counts) * 2 >= SLOTS


def _moves(topology: Topology, without: Collection[int]) -> dict[int, str]:
    if topology.slots_served != SLOTS:
        cause = f"only {topology.slots_served} of {SLOTS} slots have a master"
        raise errors.StoreUnavailable("share out", "Redis", cause, "`redis-cli --cluster check` tells what is missing.")
    takers = [master.node_id for master in topology.masters if master.port not in without]
    return plan_slots([master.node_id for master in homes(topology) if master is not None], takers)
