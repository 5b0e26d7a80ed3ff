"""Hypothesis strategies that generate valid control messages."""

from hypothesis import strategies as st

from gossip.swarm.protocol.interface import messages as msg

counts = st.integers(0, msg.COUNT_MAX)
numbers = st.integers(0, 2**32 - 1)  # 32-bit fields, such as request IDs, offsets and incarnations
keys = st.binary(min_size=32, max_size=32)
name_characters = st.characters(categories=("L", "M", "N", "P", "S"))
printable_ascii = st.characters(min_codepoint=32, max_codepoint=126)
statuses = st.builds(
    msg.Status,
    sequence=counts,
    phase=st.sampled_from(msg.Phase),
    step=counts,
    samples=counts,
    samples_per_s=st.floats(0, 1e11),
    loss=st.floats(allow_nan=False, allow_infinity=False),
    accuracy=st.floats(-1, 1),
    links=st.integers(0, 2**16 - 1),
    bytes_sent=counts,
    bytes_received=counts,
    swarm_samples=counts,
    run_s=st.floats(0, 1e11),
    wants_end=st.booleans(),
    members=numbers,
    command=counts,
    speed=st.integers(0, 63),
    scores=st.lists(
        st.integers(0, 2**32 - 1).flatmap(
            lambda samples: st.tuples(st.integers(0, 2**16 - 1), st.integers(0, samples), st.just(samples))
        ),
        max_size=msg.SCORES_MAX,
    ).map(tuple),
    has_last_scores=st.booleans(),
    has_second_moments=st.booleans(),
    data_size=st.integers(0, 255),
    worth=st.floats(0, 1),
    metrics=st.lists(
        st.tuples(numbers, st.floats(-1e30, 1e30), st.integers(1, 2**32 - 1), st.booleans()), max_size=2
    ).map(tuple),
    awaits_newcomer=st.booleans(),
    cut_off_from=st.integers(0, 2**32 - 1),
    relayed_links=st.integers(0, 2**16 - 1),
    unfrozen=st.binary(max_size=msg.UNFROZEN_BYTES_MAX),
    frozen_sketch=st.binary(max_size=msg.FROZEN_SKETCH_BYTES_MAX),
    summary=st.binary(max_size=msg.SUMMARY_BYTES_MAX),
    buffer_sketch=st.binary(max_size=msg.BUFFER_SKETCH_BYTES_MAX),
    streams=st.binary(max_size=msg.STREAMS_BYTES_MAX),
    held_out=st.binary(max_size=msg.HELD_OUT_BYTES_MAX),
    ignores=st.binary(max_size=msg.IGNORED_MAX * msg.SHORT_KEY_BYTES),
    disputes=st.binary(max_size=msg.SHORT_KEY_BYTES),
    is_ignored=st.booleans(),
    scales=st.binary(max_size=msg.SCALES_BYTES_MAX),
)
updates = st.builds(
    msg.Update,
    key=keys,
    address=st.text(printable_ascii, max_size=128),
    incarnation=numbers,
    state=st.sampled_from(msg.State),
    status=statuses,
)
update_lists = st.lists(updates, max_size=msg.UPDATES_MAX).map(tuple)
neighbours = st.lists(keys, max_size=msg.NEIGHBOURS_MAX).map(tuple)
all_messages = st.one_of(
    st.builds(msg.Ping, number=numbers, updates=update_lists),
    st.builds(msg.PingRequest, number=numbers, target=keys, updates=update_lists),
    st.builds(msg.Ack, number=numbers, updates=update_lists),
    st.builds(msg.News, updates=update_lists),
    st.builds(msg.MembersRequest),
    st.builds(msg.Members, updates=st.lists(updates, max_size=20).map(tuple)),
    st.builds(msg.FragmentRequest, index=st.integers(0, 2**16 - 1)),
    st.builds(
        msg.Refusal,
        kind=st.sampled_from([msg.PayloadKind.OFFER, msg.PayloadKind.FRAGMENT, msg.PayloadKind.PIECE]),
        number=numbers,
        code=st.text(printable_ascii, max_size=32),
        updates=update_lists,
    ),
    st.builds(msg.Parting),
    st.builds(
        msg.Command,
        sequence=st.integers(1, msg.COUNT_MAX),
        name=st.text(printable_ascii, max_size=32),
        value=st.text(printable_ascii, max_size=64),
        signature=st.binary(min_size=64, max_size=64),
    ),
    st.builds(
        msg.SwarmKey, sequence=st.integers(1, msg.COUNT_MAX), key=keys, signature=st.binary(min_size=64, max_size=64)
    ),
    st.builds(msg.Holdings, first=st.integers(0, 90_000), bits=st.binary(max_size=1_000)),
    st.builds(msg.PieceRequest, number=numbers, chunk=numbers, offset=numbers),
    st.builds(
        msg.SharedList,
        parcels=st.lists(
            st.tuples(st.binary(min_size=16, max_size=16), st.integers(1, msg.SHARED_BYTES_MAX)), max_size=9
        ).map(tuple),
    ),
    st.builds(
        msg.SharedRequest,
        digest=st.binary(min_size=16, max_size=16),
        offset=st.integers(0, msg.SHARED_BYTES_MAX - 1),
    ),
    st.builds(msg.WorkRequest, number=numbers, offset=numbers),
    st.builds(msg.GreetingsRequest),
    st.builds(
        msg.Greetings,
        members=st.lists(
            st.tuples(
                keys, st.sampled_from(["", "0.4.0", "1.0.0rc1"]), st.text(name_characters, max_size=msg.NAME_CHARS_MAX)
            ),
            max_size=9,
        ).map(tuple),
    ),
    st.builds(msg.NeighboursRequest),
    st.builds(msg.Neighbours, members=neighbours, at_your_ip=neighbours),
    st.builds(msg.IntroductionRequest, peer=keys),
    st.builds(msg.Introduction, peer=keys, address=st.text(printable_ascii, max_size=128), dials=st.booleans()),
    st.builds(
        msg.MeanState,
        stage=st.sampled_from(msg.MeanStage),
        attempt=st.integers(1, 99),
        owners=st.binary(min_size=8, max_size=8),
        slice_blocks=st.integers(1, 256),
        bits=st.integers(2, 16),
        digest=st.binary(min_size=8, max_size=8),
        held=st.integers(0, 255),
    ),
    st.builds(msg.ProgressOffer, numbers, st.floats(0, 1e18)),
    st.builds(msg.ProgressAnswer, numbers, st.floats(0, 1e18), st.floats(-1e18, 1e18), st.booleans()),
    st.builds(
        msg.SliceRequest,
        number=numbers,
        plan=numbers,
        index=st.integers(0, 8),
        slices=st.integers(9, 99),
        bits=st.integers(2, 8),
        sent_bits=st.integers(8, msg.FULL_BITS),
        blocks=st.binary(max_size=32),
    ),
    st.builds(msg.ThanksRequest),
    st.builds(
        msg.Thanks,
        name=st.text(name_characters, max_size=msg.NAME_CHARS_MAX),
        helpers=st.lists(
            st.tuples(keys, st.text(name_characters, max_size=msg.NAME_CHARS_MAX), counts, counts, counts), max_size=9
        ).map(tuple),
        signer=keys,
        signature=st.binary(min_size=64, max_size=64),
    ),
    st.builds(msg.DialBackRequest, address=st.text(printable_ascii, max_size=128)),
    st.builds(msg.DialBack, address=st.text(printable_ascii, max_size=128), code=st.text(printable_ascii, max_size=32)),
)
