"""The compiled loops as bytes, and as functions of this process."""

from collections.abc import Callable
from typing import Any

import llvmlite.binding as llvm
import msgspec
import numpy as np

from p2pfl_torrent.core.decoding import prepared
from p2pfl_torrent.core.model.kernels import Unsupported
from p2pfl_torrent.core.model.tensors import Array
from p2pfl_torrent.system.native_calls import native_function

Loops = dict[str, Callable[..., Any]]
"""The functions of ``loops`` by name. They raise Unsupported for an array of another format."""


class Signature(msgspec.Struct, frozen=True):
    """How to call a loop. Types have the names that ``native_function`` takes."""

    symbol: str
    arguments: list[str]
    result: str


class MachineCode(msgspec.Struct, frozen=True):
    """An object file with all loops, and their signatures by name."""

    object_file: bytes
    signatures: dict[str, Signature]


def processor() -> tuple[str, str, str]:
    """Return LLVM's names for this system, its processor and the processor's features."""
    try:
        features = llvm.get_host_cpu_features().flatten()
    except RuntimeError:  # not known on every system
        features = ""
    if "+avx512bw" in features:  # LLVM would use only half of each register
        features += ",-prefer-256-bit"
    return llvm.get_process_triple(), llvm.get_host_cpu_name(), features


def target_machine() -> Any:
    """Return LLVM's code generator for this processor."""
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    triple, name, features = processor()
    target = llvm.Target.from_triple(triple)
    relocation = "static" if target.name.startswith("x86") else "default"  # as numba chooses
    return target.create_target_machine(name, features, opt=3, reloc=relocation, jit=True)


def link(encoded: bytes) -> Loops:
    """Load an encoded ``MachineCode`` into this process, for as long as that runs."""
    code = msgspec.msgpack.decode(encoded, type=prepared(MachineCode))
    engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), target_machine())
    engine.add_object_file(llvm.ObjectFileRef.from_data(code.object_file))
    engine.finalize_object()
    loops = {
        name: _taking_arrays(engine.get_function_address(signature.symbol), signature)
        for name, signature in code.signatures.items()
    }
    engine.detach()  # never freed, since a thread may be in a loop while Python exits
    return loops


def address_of(array: Array, dtype: np.dtype[Any]) -> int:
    """Return where an array begins; Unsupported unless it has this dtype and no gaps."""
    if array.dtype != dtype or not array.flags.c_contiguous or not isinstance(array, np.ndarray):
        raise Unsupported
    return array.ctypes.data


def _taking_arrays(address: int, signature: Signature) -> Callable[..., Any]:
    function = native_function(address, signature.arguments, signature.result)
    arrays = [
        (position, np.dtype("uintp" if name.endswith("**") else name[:-1]))
        for position, name in enumerate(signature.arguments)
        if name.endswith("*")
    ]

    def call(*arguments: Any) -> Any:
        passed = list(arguments)
        for position, dtype in arrays:
            passed[position] = address_of(arguments[position], dtype)
        return function(*passed)

    return call
