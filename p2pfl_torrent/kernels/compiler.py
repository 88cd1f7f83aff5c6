"""The program that compiles ``loops``, and writes the machine code to its standard output.

It runs the code first, so that code which crashes or computes wrong bits never reaches a peer. It
ends early when its standard input is closed.
"""

import inspect
import os
import signal
import sys
import threading
import traceback
from annotationlib import Format, get_annotations
from typing import Any

import msgspec

from p2pfl_torrent.kernels.loading import CODE_MARK
from p2pfl_torrent.system.processes import lower_priority, read_pipe


def compile_loops() -> bytes:
    """Return the encoded ``MachineCode`` for this processor."""
    from p2pfl_torrent.kernels.machine_code import MachineCode, Signature, processor, target_machine

    os.environ["NUMBA_CPU_FEATURES"] = processor()[2]  # numba reads this when it is imported

    import llvmlite.binding as llvm
    from numba import cfunc, types

    from p2pfl_torrent.kernels import loops

    pointer: Any = types.CPointer
    by_annotation = {
        "None": types.none,
        "int": types.int64,
        "float": types.float64,
        "Float": types.float32,
        "Floats": pointer(types.float32),
        "Doubles": pointer(types.float64),
        "Bytes": pointer(types.uint8),
        "Halves": pointer(types.uint16),
        "Words": pointer(types.uint64),
        "Ints": pointer(types.int32),
        "Longs": pointer(types.int64),
        "Vectors": pointer(pointer(types.float32)),
    }
    stored_as = {"F32": types.float32, "BF16": types.uint16, "F16": types.int16}
    modules = []
    signatures = {}

    def compile_loop(name: str, loop: Any, known: dict[str, Any]) -> None:
        *arguments, result = (known[each] for each in _type_names(loop))
        compiled = cfunc(result(*arguments), error_model="numpy")(loop)
        modules.append(llvm.parse_assembly(compiled.inspect_llvm()))
        signatures[name] = Signature(compiled.native_name, [*map(str, arguments)], str(result))

    by_name = {
        name: function
        for source in loops.MODULES
        for name, function in inspect.getmembers(source, inspect.isfunction)
        if function.__module__ == source.__name__ and not name.startswith("_")
    }
    for name, loop in sorted(by_name.items()):
        if set(_type_names(loop)) <= by_annotation.keys():
            compile_loop(name, loop, by_annotation)
            continue
        for dtype, element in stored_as.items():
            generic = {"Values": pointer(element), "ValueVectors": pointer(pointer(element))}
            compile_loop(f"{name}:{dtype}", loop, by_annotation | generic)
    module, *others = modules
    for other in others:
        module.link_in(other)
    machine = target_machine()
    _remove_error_handling(module, machine)
    return msgspec.msgpack.encode(MachineCode(machine.emit_object(module), signatures))


def _remove_error_handling(module: Any, machine: Any) -> None:
    """Optimize away the code for exceptions, which no loop raises, and which calls into numba."""
    import llvmlite.binding as llvm

    options = llvm.create_pipeline_tuning_options(speed_level=1)
    options.loop_vectorization = options.loop_unrolling = False  # numba has done both
    builder = llvm.create_pass_builder(machine, options)
    builder.getModulePassManager().run(module, builder)
    for needed in (*module.functions, *module.global_variables):
        if needed.is_declaration and not needed.name.startswith("llvm."):
            raise RuntimeError(f"a loop needs {needed.name}, which a process without numba lacks")


def _exit_with_parent() -> None:
    read_pipe(sys.stdin.fileno(), 1)
    os._exit(1)


def _type_names(loop: Any) -> list[str]:
    """Return the annotations of a loop's arguments and result, as they are written."""
    return list(get_annotations(loop, format=Format.STRING).values())


def main() -> None:
    """Compile, check and write the loops."""
    lower_priority()  # before the imports, which take seconds
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent decides what Ctrl-C ends
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        from p2pfl_torrent.kernels.replacements import checked_replacements

        code = compile_loops()
        checked_replacements(code)
    except Exception as error:  # noqa: BLE001 - the parent shows the last line to the user
        traceback.print_exc()
        sys.exit(f"{type(error).__name__}: {error}".splitlines()[0])
    sys.stdout.buffer.write(CODE_MARK + code + CODE_MARK)


if __name__ == "__main__":
    main()
