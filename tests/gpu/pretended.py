"""A torch device for machines without a GPU. Importing this registers it in the whole process.

Its values are in host memory, and the CPU's kernels compute them. It refuses what CUDA refuses:
``.numpy()``, operands on the CPU, and generators of the CPU. Its process group refuses tensors on
the CPU, as NCCL does. It counts the host's waits, and a copy to the host that does not wait arrives
only with the next one. It has no streams and no limit of memory, so it shows neither races between
streams nor a lack of memory.
"""

import contextlib
import types

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from p2pfl_torrent.learning import device_copies

TYPE, BACKEND = "pretended", "pretended_ccl"
TAKE_CPU_OPERANDS = {"index", "index_put_", "_index_put_impl_"}  # as they do with CUDA
WAITING = {"_local_scalar_dense", "equal", "nonzero"}  # the host needs their results
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)

missing_dtypes = set()
"""Add ``torch.float64`` for a device like Apple's."""

waits = 0
"""How often the host has waited for the device."""

_storages = {}  # the host's, by their addresses
_arriving = []  # each tensor on the host that a queued copy will write, with the values


def _nothing(*args, **kwargs):
    return None


def _wait(*args):
    global waits
    waits += 1
    for target, values in _arriving:
        target.copy_(values)
    _arriving.clear()


def _copy(source, target, non_blocking=False):
    """Copy between the device and the host."""
    if not non_blocking:
        _wait()
    if target.device.type == TYPE:
        _on_host(target).copy_(source)
    elif non_blocking:
        _arriving.append((target, _on_host(source).clone()))
    else:
        target.copy_(_on_host(source))


class _IdleQueue(contextlib.nullcontext):
    """Stands for streams and events: each operation is over when its call returns."""

    device = property(lambda self: DEVICE)
    stream_id = 0
    device_index = 0
    device_type = int(torch._C._autograd.DeviceType.PrivateUse1)

    def __init__(self, *args, **kwargs):
        super().__init__()

    def record_event(self, event=None):
        return self

    def query(self):
        return True

    def is_capturing(self):
        return False

    record = wait = wait_event = wait_stream = synchronize = _nothing


def _device_module():
    """Return what ``torch.cuda`` is for CUDA."""
    module = types.ModuleType(TYPE)
    for name in ("set_device", "manual_seed_all", "set_rng_state", "empty_cache"):
        setattr(module, name, _nothing)
    module.synchronize = _wait
    for name in ("Stream", "Event", "current_stream", "stream", "device"):
        setattr(module, name, _IdleQueue)
    answers = {
        "is_available": True,
        "is_initialized": True,
        "_is_in_bad_fork": False,
        "device_count": 1,
        "current_device": 0,
        "get_rng_state": torch.zeros(16, dtype=torch.uint8),
        "get_amp_supported_dtype": [torch.float16, torch.bfloat16],
    }
    for name, answer in answers.items():
        setattr(module, name, lambda *_, answer=answer: answer)
    return module


_setup_privateuseone_for_python_backend(TYPE, _device_module())
DEVICE = torch.device(TYPE, 0)
# With CUDA, `Module.to` keeps the parameters' identities, and so ties and optimizers.
torch.__future__.set_swap_module_params_on_conversion(True)


def _on_host(tensor):
    """Return a CPU tensor that shares the memory of a tensor on the device."""
    storage = _storages.get(tensor.untyped_storage().data_ptr(), torch.UntypedStorage(0))
    geometry = tensor.storage_offset(), tensor.shape, tensor.stride()
    return torch.empty(0, dtype=tensor.dtype, device="cpu").set_(storage, *geometry)


def _point_at(tensor, values):
    """Let a tensor on the device share the memory of a CPU tensor."""
    storage = values.untyped_storage()
    _storages[storage.data_ptr()] = storage
    alias = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), DEVICE, len(storage))
    geometry = values.storage_offset(), values.shape, values.stride()
    torch.ops.aten.set_.source_Storage_storage_offset.redispatch(
        CPU_KERNELS, tensor, alias, *geometry
    )
    return tensor


def _on_device(values):
    if values.dtype in missing_dtypes:
        raise TypeError(f"{DEVICE} does not support {values.dtype}")
    return _point_at(torch._C._acc.create_empty_tensor((0,), values.dtype), values)


def _check_operands(name, operands):
    for each in operands:
        if isinstance(each, torch.Generator):
            raise RuntimeError(f"Expected a generator of {DEVICE} in {name}")
        is_foreign = isinstance(each, torch.Tensor) and each.device.type != TYPE
        if is_foreign and each.dim() and name not in TAKE_CPU_OPERANDS:
            raise RuntimeError(f"Expected all tensors to be on the same device in {name}")


def _kernel(operator, *args, **kwargs):
    name = operator.overloadpacket.__name__
    if operator.is_view or name == "set_":  # these read no values
        return operator.redispatch(CPU_KERNELS, *args, **kwargs)
    if name == "record_stream":
        return None
    if name == "_copy_from" and args[0].device != args[1].device:
        _copy(*args, **kwargs)
        return args[1]
    if name in WAITING:
        _wait()
    pairs = []

    def for_cpu(value):
        if isinstance(value, torch.Tensor) and value.device.type == TYPE:
            pairs.append((value, _on_host(value)))
            return pairs[-1][1]
        return torch.device("cpu") if isinstance(value, torch.device) else value

    cpu_args, cpu_kwargs = tree_map(for_cpu, (args, kwargs))
    if name.startswith("_copy_from"):
        cpu_args[1].copy_(cpu_args[0])
        return args[1]
    _check_operands(name, tree_leaves((args, kwargs)))
    results = operator(*cpu_args, **cpu_kwargs)
    for given, computed in pairs:
        if computed.shape != given.shape:  # an `out` that the kernel has resized
            _point_at(given, computed.clone())
    in_place = {id(computed): given for given, computed in pairs}
    return tree_map_only(
        torch.Tensor, lambda t: in_place[id(t)] if id(t) in in_place else _on_device(t), results
    )


_kernels = torch.library.Library("_", "IMPL")
_kernels.fallback(_kernel, "PrivateUse1")


class _Collectives(dist.ProcessGroup):
    """Carries the device's tensors over gloo."""

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._carrier = dist.ProcessGroupGloo(store, rank, size, timeout)

    def getBackendName(self):  # noqa: N802 - torch's name
        return BACKEND

    def _set_group_name(self, name):
        self._group_name = name

    @property
    def group_name(self):
        return self._group_name

    _set_group_desc = _nothing

    @torch.no_grad()
    def _carry(self, collective, *args):
        if any(isinstance(x, torch.Tensor) and x.device.type != TYPE for x in tree_leaves(args)):
            raise RuntimeError("No backend type associated with device type cpu")
        getattr(self._carrier, collective)(*tree_map_only(torch.Tensor, _on_host, args)).wait()
        (done := torch.futures.Future()).set_result(args[0])
        return torch._C._distributed_c10d._create_work_from_future(done)

    def allreduce(self, *args):
        return self._carry("allreduce", *args)

    def broadcast(self, *args):
        return self._carry("broadcast", *args)

    def scatter(self, *args):
        return self._carry("scatter", *args)

    def allgather(self, outputs, inputs, options=None):
        return self._carry("allgather", outputs, inputs)

    def barrier(self, *args, **kwargs):
        return self.allreduce([torch.ones(1, device=DEVICE)])

    def all_gather_single(self, output, shard, options=None):
        return self.allgather([list(output.view(self.size(), *shard.shape))], [shard])

    def all_gather_single_coalesced(self, outputs, shards, options=None):
        *_, last = map(self.all_gather_single, outputs, shards, strict=True)
        return last

    def reduce_scatter_single(self, shard, values, options):
        sums = values.clone()
        work = self.allreduce([sums])
        if options.reduceOp == dist.ReduceOp.AVG:
            sums /= self.size()
        shard.copy_(sums.view(self.size(), *shard.shape)[self.rank()])
        return work

    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single


dist.Backend.register_backend(BACKEND, _Collectives, devices=[TYPE])


def _do_without_an_allocator():
    """Turn off what needs one: freeing and regrowing a storage, caches, and pinned memory."""
    from torch.distributed.fsdp._fully_shard import _fsdp_param

    _fsdp_param.alloc_storage = _fsdp_param.free_storage = _nothing
    torch.accelerator.empty_cache, torch.accelerator.current_stream = _nothing, _IdleQueue
    blocking_to = torch.Tensor.to
    torch.Tensor.to = lambda *args, non_blocking=False, **kwargs: blocking_to(*args, **kwargs)
    torch.Tensor.pin_memory = lambda self, *args, **kwargs: self
    device_copies._pinned_bytes = lambda size: torch.empty(size, dtype=torch.uint8)


_do_without_an_allocator()
device_copies.QUEUED_TYPES.add(TYPE)
