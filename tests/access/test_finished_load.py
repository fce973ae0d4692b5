"""A read that arrives just as a shared load ends does not get that load's outdated value."""

import asyncio

from tiering.access.read.single_flight import LoadResult, SharedLoads


def test_a_late_reader_does_not_get_the_result_of_a_load_that_finished_before_it_asked():
    loads = SharedLoads()
    late_reads = []

    async def load_new(shared):
        shared.note_query(3)
        return LoadResult("new", is_current=False)

    async def load_old(shared):
        shared.note_query(1)
        late_reads.append(asyncio.create_task(loads.share("row", load_new, requested_at=2)))
        return LoadResult("old", is_current=False)

    async def read_twice():
        first = await loads.share("row", load_old, requested_at=0)
        return first.value, (await late_reads[0]).value

    assert asyncio.run(read_twice()) == ("old", "new")
