"""Runs a test's function in processes of its own, in which the pretended GPU exists.

The device cannot be unregistered, and would change what other tests' trainers choose.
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
from contextlib import suppress
from datetime import timedelta
from functools import cache

import pytest
import torch
import torch.distributed as dist
from torch.utils import backend_registration

from p2pfl_torrent import PeerConfig

TIMEOUT = 200  # seconds, also on a busy machine

needs_the_device = pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend")
    or sys.platform != "linux",
    reason="needs Linux, and a torch with devices that are written in Python",
)


def gpu():
    """The pretended GPU. Call this only in the processes of `in_process` and `in_ranks`."""
    from tests.gpu.pretended import DEVICE

    return DEVICE


def alone(**values):
    """The configuration of a site that trains two rounds by itself."""
    usual = {"federate__client_num": 1, "federate__total_round_num": 2, "bittorrent__enable": False}
    return PeerConfig().with_values(**usual | values)


def in_process(function, *args):
    """Return ``function(*args)``; the function must be at the top level of its module."""
    return in_ranks(1, function, *args, backend=None)[0]


def in_ranks(count, function, *args, backend="pretended_ccl"):
    """Return each rank's result. An error of any rank fails the test."""
    _server().send((count, backend, function, args))
    failure, results = _server().recv()
    if failure:
        pytest.fail(failure, pytrace=False)
    return results


@cache
def _server():
    """Start the process that imports the libraries once, and forks for each test."""
    ours, theirs = multiprocessing.Pipe()
    server = multiprocessing.get_context("spawn").Process(target=_serve, args=[theirs])
    server.start()
    theirs.close()
    atexit.register(lambda: (ours.close(), server.join()))
    return ours


def _serve(pipe):
    warnings.simplefilter("ignore")
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # or a torch for CUDA refuses the forks
    gpu()
    import torch._dynamo  # which every optimizer imports

    torch.set_num_threads(1)
    with suppress(EOFError):
        while True:
            request = pipe.recv()  # imports the test's module
            gc.freeze()
            with tempfile.TemporaryDirectory() as folder:
                pipe.send(_fork_ranks(f"{folder}/store", *request))


def _fork_ranks(store, count, backend, function, args):
    """Return what has failed, or else the results."""
    pipes, processes, results = [], [], {}
    try:
        for rank in range(count):
            ours, theirs = multiprocessing.Pipe()
            arguments = theirs, backend, store, rank, count, function, args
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


def _main(pipe, backend, store, rank, count, function, args):
    torch.set_num_threads(1)
    try:
        if backend is not None:
            os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(count))
            os.environ.update(LOCAL_WORLD_SIZE=str(count), MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
            os.environ["GLOO_SOCKET_IFNAME"] = "lo"
            dist.init_process_group(
                backend,
                store=dist.FileStore(store, count),
                rank=rank,
                world_size=count,
                timeout=timedelta(seconds=TIMEOUT),
            )
        pipe.send((None, function(*args)))
    except BaseException:  # noqa: BLE001 - the test shows it
        pipe.send((traceback.format_exc(), None))
    pipe.poll(TIMEOUT)  # the other ranks may still need this one
