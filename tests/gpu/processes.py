"""Runs a test's function in processes of its own, with CUDA if there is a GPU, or a pretended GPU.

The pretended device cannot be unregistered, and would change what other tests' trainers choose. A
process that has used CUDA cannot fork.
"""

import atexit
import gc
import multiprocessing
import multiprocessing.connection
import os
import sys
import tempfile
import traceback
import warnings
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch.utils import backend_registration

from p2pfl_torrent import PeerConfig

TIMEOUT = 200  # seconds, also on a busy machine

_swarm = {}  # in a process of `at_sites`: its "number", and a "store" that all sites share

needs_the_device = pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend")
    or sys.platform != "linux",
    reason="needs Linux, and a torch with devices that are written in Python",
)


@cache
def has_cuda():
    """Whether this machine has a GPU for the tests. Call this only in pytest's process."""
    return torch.version.hip is None and torch.cuda.device_count() > 0


def require_cuda():
    """Skip the test unless there is a real GPU."""
    if not has_cuda():
        pytest.skip("needs a GPU with CUDA")


def is_pretended():
    """Whether `gpu` is the pretended one."""
    return "tests.gpu.pretended" in sys.modules


def gpu():
    """This process's GPU. Call this only in the processes that this module starts."""
    if is_pretended():
        return sys.modules["tests.gpu.pretended"].DEVICE
    return torch.device("cuda", torch.cuda.current_device())


@contextmanager
def counted_waits():
    """Yield a list that, after the block, has an entry for each wait of the host for the GPU."""
    waits = []
    if is_pretended():
        from tests.gpu import pretended

        before = pretended.waits
        yield waits
        waits += ["a wait"] * (pretended.waits - before)
        return
    with (
        warnings.catch_warnings(record=True) as caught,
        patch.object(torch.cuda, "synchronize", wraps=torch.cuda.synchronize) as synchronize,
    ):
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")  # which warns of all waits but explicit ones
        yield waits
        torch.cuda.set_sync_debug_mode("default")
    implicit = (each for each in caught if "called a synchronizing" in str(each.message))
    waits += [f"{each.filename}:{each.lineno}" for each in implicit]
    waits += ["synchronize"] * synchronize.call_count


def alone(**values):
    """The configuration of a site that trains two rounds by itself."""
    usual = {"federate__client_num": 1, "federate__total_round_num": 2, "bittorrent__enable": False}
    return PeerConfig().with_values(**usual | values)


def in_process(function, *args, pretended=False):
    """Return ``function(*args)``; the function must be at the top level of its module.

    Args:
        pretended: whether to use the pretended GPU even if there is a real one.
    """
    return _run(1, _become_site, function, args, pretended)[0]


def at_sites(count, function, *args):
    """Return the result at each site. The function joins with `swarm_arguments`."""
    return _run(count, _become_site, function, args, pretended=False)


def in_ranks(count, function, *args, backend=None, pretended=False):
    """Return each rank's result. An error of any rank fails the test.

    Args:
        backend: "gloo" for a model on the CPU; by default, that of the GPU.
    """
    prepare = partial(_become_rank, backend)
    return _run(count, prepare, function, args, pretended or backend == "gloo")


def site_number():
    """The number of this process among those of `at_sites`."""
    return _swarm["number"]


def swarm_arguments():
    """Return the arguments with which site 0 starts a swarm, and the others join it."""
    store = _swarm["store"]
    if site_number():
        return {"address": store.get("address").decode()}
    return {"on_address": partial(store.set, "address")}


def _run(count, prepare, function, args, pretended):
    server = _server(pretended or not has_cuda())
    server.send((count, prepare, function, args))
    failure, results = server.recv()
    if failure:
        pytest.fail(failure, pytrace=False)
    return results


@cache
def _server(pretended):
    """Start the process that imports the libraries once, and forks for each test."""
    ours, theirs = multiprocessing.Pipe()
    server = multiprocessing.get_context("spawn").Process(target=_serve, args=[theirs, pretended])
    server.start()
    theirs.close()
    atexit.register(lambda: (ours.close(), server.join()))
    return ours


def _serve(pipe, pretended):
    warnings.simplefilter("ignore")
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # or a torch for CUDA refuses the forks
    if pretended:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        import tests.gpu.pretended  # noqa: F401 - registers the device
    import torch._dynamo  # which every optimizer imports

    torch.set_num_threads(1)
    with suppress(EOFError):
        while True:
            request = pipe.recv()  # imports the test's module
            gc.freeze()
            with tempfile.TemporaryDirectory() as folder:
                pipe.send(_fork_ranks(f"{folder}/store", *request))


def _fork_ranks(store, count, prepare, function, args):
    """Return what has failed, or else the results."""
    pipes, processes, results = [], [], {}
    try:
        for rank in range(count):
            ours, theirs = multiprocessing.Pipe()
            arguments = theirs, partial(prepare, store, rank, count), function, args
            pipes.append(ours)
            processes.append(
                multiprocessing.get_context("fork").Process(target=_main, args=arguments)
            )
            processes[-1].start()
            theirs.close()
        while waiting := [pipe for pipe in pipes if pipe not in results]:
            if not (ready := multiprocessing.connection.wait(waiting, TIMEOUT)):
                return "a rank hangs", None
            failure, results[ready[0]] = ready[0].recv()
            if failure:
                return f"rank {pipes.index(ready[0])}: {failure}", None
        return None, [results[pipe] for pipe in pipes]
    except EOFError:
        return "a rank has crashed", None
    finally:
        for process, pipe in zip(processes, pipes, strict=True):
            process.kill()
            process.join()
            pipe.close()


def _main(pipe, prepare, function, args):
    torch.set_num_threads(1)
    try:
        prepare()
        pipe.send((None, function(*args)))
    except BaseException:  # noqa: BLE001 - the test shows it
        pipe.send((traceback.format_exc(), None))
    pipe.poll(TIMEOUT)  # the other ranks may still need this one


def _become_site(file, number, count):
    store = dist.FileStore(file, count)
    store.set_timeout(timedelta(seconds=TIMEOUT))
    _swarm.update(number=number, store=store)


def _become_rank(backend, file, rank, count):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(count))
    os.environ.update(LOCAL_WORLD_SIZE=str(count), MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    if not is_pretended():
        _choose_gpu(rank, count)
    dist.init_process_group(
        backend or ("pretended_ccl" if is_pretended() else "nccl"),
        store=dist.FileStore(file, count),
        rank=rank,
        world_size=count,
        timeout=timedelta(seconds=TIMEOUT),
    )


def _choose_gpu(rank, count):
    """Give a rank a GPU of its own if there are enough, or else let the ranks share them."""
    gpus = torch.cuda.device_count()
    os.environ.update(NCCL_SOCKET_IFNAME="lo", LOCAL_RANK=str(rank % gpus))
    if gpus < count:  # NCCL refuses two ranks on a GPU, unless it takes them for two machines
        os.environ.update(NCCL_HOSTID=f"rank-{rank}", NCCL_NET="Socket")
    torch.cuda.set_device(rank % gpus)
