"""Lists the systems, what each needs, and with which of our figures it is compared."""

from dataclasses import dataclass

from benchmarks.systems.child import COUNTED, DIALLED, FIRST, OPEN
from benchmarks.systems.environments import Environment

LIBTORRENT = Environment("libtorrent", ("libtorrent==2.1.1",), (11, 12, 13))

P2PFL = Environment(
    "p2pfl",
    # Without Ray, matplotlib and gRPC's compiler, which its requirements list but a node does not
    # need.
    tuple(
        """
        p2pfl==0.4.4 aiohappyeyeballs==2.7.1 aiohttp==3.14.5 aiosignal==1.4.0 attrs==26.1.0
        certifi==2026.10.19.post1 charset-normalizer==3.5.2 datasets==2.15.0 Deprecated==1.3.1
        dill==0.3.7 filelock==4.2.12 frozenlist==1.8.0 fsspec==2023.10.0 grpcio==1.85.3
        huggingface-hub==0.25.2 idna==3.20 multidict==7.2.1 multiprocess==0.70.15 numpy==1.26.4
        opendp==0.16.0 packaging==26.3 pandas==2.3.3 propcache==0.5.4 protobuf==7.36.2
        psutil==5.9.8 pyarrow==17.0.0 pyarrow-hotfix==0.7 python-dateutil==2.9.0.post0
        pytz==2026.6 PyYAML==6.0.4 requests==2.34.2 six==1.17.0 tqdm==4.70.1
        typing_extensions==4.16.0 tzdata==2026.6 urllib3==2.8.0 wrapt==2.5.2 xxhash==4.1.0
        yarl==1.25.1
        """.split()
    ),
    (11, 12),
)

HIVEMIND = Environment(
    "hivemind",
    # Without gRPC's compiler and torch's requirements, which averaging does not need.
    tuple(
        """
        hivemind==1.1.12 annotated-types==0.8.0 base58==2.1.1 blake3==1.0.12 cffi==2.1.1
        ConfigArgParse==1.10.2 cryptography==51.0.1 idna==3.22 mmh3==5.3.2 morphys==1.0
        msgpack==1.2.4 netaddr==1.3.0 numpy==2.4.6 packaging==26.4 prefetch_generator==1.0.3
        protobuf==7.37.1 py-cid==0.5.0 py-multibase==2.0.0 py-multicodec==1.0.0
        py-multihash==3.0.0 pydantic==2.14.4 pydantic_core==2.50.5 python-baseconv==1.2.2
        PyYAML==6.0.5 scipy==1.17.1 six==1.17.0 sortedcontainers==2.4.0 typing-inspection==0.4.5
        typing_extensions==4.16.0 uvloop==0.24.0 varint==1.0.2
        """.split()
    ),
    (14,),
    borrows=("torch", "torchgen"),  # a CUDA build of torch has several gigabytes
)

FLOWER = Environment(
    "flower",
    # Without uv, with which it installs the packages of apps.
    tuple(
        """
        flwr==1.47.0 alembic==1.21.0 annotated-doc==0.0.7 annotated-types==0.9.0 anyio==4.17.0
        attrs==26.2.0 certifi==2026.10.19.post1 cffi==2.1.1 charset-normalizer==3.5.3 click==8.5.1
        cryptography==50.0.2 fastapi==0.138.2 greenlet==3.5.6 grpcio==1.86.1 h11==0.16.0
        httpcore==1.0.9 httptools==0.9.0 httpx==0.29.0 httpx-sse==0.4.3 idna==3.22 iterators==0.0.2
        jsonschema==4.26.0 jsonschema-specifications==2025.9.1 Mako==1.4.6 markdown-it-py==4.5.0
        MarkupSafe==3.0.4 mcp==1.30.0 mdurl==0.1.2 numpy==2.6.0 packaging==26.4 pathspec==1.1.1
        prompt_toolkit==3.0.53 protobuf==6.33.6 pycparser==3.13 pycryptodome==3.24.1
        pydantic==2.14.4 pydantic-settings==2.17.1 pydantic_core==2.50.5 Pygments==2.21.1
        PyJWT==2.16.0 python-dotenv==1.2.5 python-multipart==0.0.38 PyYAML==6.0.5
        referencing==0.37.0 requests==2.34.2 rich==14.3.4 rpds-py==2026.12.2 shellingham==1.5.4
        SQLAlchemy==2.1.11 sse-starlette==5.0.2 starlette==1.3.1 tomli==2.5.0 tomli_w==1.2.0
        typer==0.20.1 typing-inspection==0.4.5 typing_extensions==4.16.0 urllib3==2.8.1
        uvicorn==0.49.0 uvloop==0.24.0 watchfiles==1.3.0 wcwidth==0.9.7 websockets==17.4
        """.split()
    ),
    (14,),
)


@dataclass(frozen=True, slots=True)
class System:
    """A system to measure.

    Attributes:
        module: run by its processes, with ``arguments`` after the task.
        environment: packages to install; None to use this one.
        servers: number of processes in addition to the peers.
        rounds: the kinds of its rounds, in their order; see ``child``.
        gathers: whether every peer gets all updates, and not only their average.
        patience: seconds that all its rounds may take, including start and end.
        counterpart: our figure that includes the same steps; "" for our own system.
    """

    name: str
    module: str
    arguments: tuple[str, ...] = ()
    environment: Environment | None = None
    servers: int = 0
    rounds: tuple[str, ...] = (OPEN,)
    gathers: bool = True
    patience: float = 180.0
    counterpart: str = "seconds_open"


OURS = "ours"
IN_A_RUN = (FIRST, *[OPEN] * 5)  # rounds of the same processes, of which the median counts

SYSTEMS = {
    system.name: system
    for system in (
        System(
            OURS,
            "ours",
            rounds=(DIALLED, OPEN),
            gathers=False,
            patience=600.0,
            counterpart="",
        ),
        System(
            "libtorrent",
            "libtorrent_session",
            environment=LIBTORRENT,
            rounds=(DIALLED,),
            counterpart="seconds",
        ),
        System("gloo", "gloo"),
        System(
            "p2pfl",
            "p2pfl_node",
            environment=P2PFL,
            gathers=False,
            patience=400.0,
            counterpart="seconds_merged",
        ),
        System("central", "central", servers=1, gathers=False, counterpart="seconds_merged"),
        System("tcp", "sockets", ("tcp",)),
        System("ssl", "sockets", ("ssl",)),
    )
}

AVERAGING = {
    system.name: system
    for system in (
        System(
            OURS, "ours", ("reduce",), rounds=(*IN_A_RUN, COUNTED), gathers=False, patience=600.0
        ),
        System("floor", "floor", rounds=IN_A_RUN, gathers=False, patience=400.0),
        System("gloo", "gloo", ("all_reduce",), rounds=IN_A_RUN, gathers=False, patience=400.0),
        System(
            "hivemind",
            "hivemind_averager",
            environment=HIVEMIND,
            rounds=IN_A_RUN,
            gathers=False,
            patience=400.0,
        ),
    )
}
"""The systems that `average` measures: each peer gets the average of all updates."""

SUMMING = {
    system.name: system
    for system in (
        System("reduce", "ours", ("reduce",), gathers=False, patience=600.0),
        System("secure_sums", "ours", ("reduce", "secure"), gathers=False, patience=600.0),
        System(
            "flower", "flower_secagg", environment=FLOWER, servers=1, gathers=False, patience=600.0
        ),
    )
}
"""The systems that `secure_sums` measures."""

DEFAULT = ("ours", "libtorrent", "gloo", "p2pfl", "central")
