"""Drives, containers and shells that differ from a plain Linux machine, imitated on one."""

import errno
import math
import mmap
import os
import socket
import sys
from ipaddress import ip_interface
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl_torrent import PeerConfig
from p2pfl_torrent.cli.arguments import parse_arguments
from p2pfl_torrent.cli.program_copy import threads_per_copy
from p2pfl_torrent.overlay import addresses
from p2pfl_torrent.overlay.identity import Identity, IdentityError
from p2pfl_torrent.store.database import Database
from p2pfl_torrent.store.mapped import write_all
from p2pfl_torrent.store.temporary_state import TemporaryState
from p2pfl_torrent.system import files, processes, sockets
from p2pfl_torrent.system.processes import cpu_quota

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it imitates others on Linux")


def failing(number):
    def fail(*arguments, **options):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize("lacking", ["links", "modes", "directory sync"])
def test_a_key_is_kept_on_a_simple_drive(tmp_path, monkeypatch, lacking):
    real_open = os.open
    if lacking == "links":
        monkeypatch.setattr(os, "link", failing(errno.EPERM))
    elif lacking == "modes":

        def open_for_all(*arguments):
            os.fchmod(descriptor := real_open(*arguments), 0o777)
            return descriptor

        monkeypatch.setattr(os, "open", open_for_all)
        monkeypatch.setattr(os, "chmod", lambda *_: None)
    else:
        monkeypatch.setattr(os, "fsync", lambda fd: os.path.isdir(fd) and failing(errno.EINVAL)())
    key = tmp_path / "identity.key"
    assert Identity.load_or_create(key).peer_id == Identity.load_or_create(key).peer_id
    assert list(tmp_path.iterdir()) == [key]


def test_only_the_rights_that_a_pods_group_gets_are_taken_back(tmp_path, caplog):
    identity = Identity.load_or_create(key := tmp_path / "identity.key")
    for folder_mode, key_mode in ((0o770, 0o660), (0o2770, 0o664)):
        tmp_path.chmod(folder_mode)
        key.chmod(key_mode)
        with pytest.raises(IdentityError, match="can be read by other users"):
            Identity.load_or_create(key)
    key.chmod(0o660)
    assert Identity.load_or_create(key).peer_id == identity.peer_id
    assert key.stat().st_mode & 0o777 == files.PRIVATE
    assert "private again" in caplog.text


def test_a_temporary_file_that_cannot_be_deleted_raises_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    state = TemporaryState.create()
    (state.path / ".nfs01").touch()
    monkeypatch.setattr(os, "unlink", failing(errno.EBUSY))
    state.delete()
    assert (state.path / ".nfs01").exists()


@pytest.mark.parametrize(
    ("kind", "chosen", "moves"),
    [("tmpfs", "", True), ("ext4", "", False), ("tmpfs", "/tmp", False)],
)
def test_temporary_files_stay_out_of_memory(tmp_path, monkeypatch, kind, chosen, moves):
    (tmp_path / "mounts").write_text(f"none /tmp {kind} rw 0 0\n")
    monkeypatch.setattr(files, "_MOUNTS", tmp_path / "mounts")
    monkeypatch.setattr(files, "_LARGE_TEMPORARY", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", "/tmp")
    monkeypatch.setenv("TMPDIR", chosen)
    with files.temporary_directory("test-") as directory:
        assert directory.parent == (tmp_path if moves else Path("/tmp"))


@pytest.mark.parametrize(
    ("groups", "contents", "cores"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, 1.5),
        ("0::/a/b", {"a/cpu.max": "200000 100000", "a/b/cpu.max": "max 100000"}, 2),
        ("3:cpu,cpuacct:/x", {"cpu/cpu.cfs_quota_us": "300", "cpu/cpu.cfs_period_us": "100"}, 3),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100"}, math.inf),
    ],
)
def test_the_quota_of_a_control_group_is_read(tmp_path, groups, contents, cores):
    texts = {f"sys/fs/cgroup/{name}": text for name, text in contents.items()}
    for name, text in {"proc/self/cgroup": groups, **texts}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cpu_quota(tmp_path) == cores


@pytest.mark.parametrize(
    ("quota", "slurm", "omp", "threads"),
    [(math.inf, "", "x", 64), (1.5, "", "", 2), (math.inf, "6", "", 6), (math.inf, "0", "1", 4)],
)
def test_threads_follow_the_limits_of_a_job(monkeypatch, quota, slurm, omp, threads):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    monkeypatch.setattr(processes, "cpu_quota", lambda: quota)
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", slurm)
    monkeypatch.setenv("OMP_NUM_THREADS", omp)
    assert processes.worker_threads() == threads


def test_the_copies_of_run_share_only_the_cores_of_their_job(monkeypatch):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 2)
    assert threads_per_copy(2) == 1


def test_no_write_is_too_large_for_macos(monkeypatch):
    sizes = []
    monkeypatch.setattr(os, "pwrite", lambda _, data, offset: sizes.append(len(data)) or len(data))
    write_all(-1, memoryview(mmap.mmap(-1, 1 << 31, mmap.MAP_PRIVATE, mmap.PROT_READ)), 0)
    assert max(sizes) < sum(sizes) == 1 << 31


def test_the_database_asks_macos_to_empty_the_drives_cache(tmp_path):
    database = Database(tmp_path, bytes(32))
    assert database._db.execute("PRAGMA fullfsync").fetchone() == (1,)
    database.close()


def test_a_blocked_dial_names_the_permission_of_macos(monkeypatch):
    monkeypatch.setattr(sockets, "sys", SimpleNamespace(platform="darwin"))
    assert "Local Network" in sockets.error_text(errno.EHOSTUNREACH)


def test_an_ipv6_address_needs_no_netmask(monkeypatch):
    entry = SimpleNamespace(family=socket.AF_INET6, address="2001:db8::7", netmask=None)
    monkeypatch.setattr(addresses, "_entries", [])
    monkeypatch.setattr("psutil.net_if_addrs", lambda: {"Ethernet": [entry]})
    assert addresses.local_interfaces() == {ip_interface("2001:db8::7/64")}


@pytest.mark.parametrize("start", ["/ip4/192.0.2.1/tcp/4001", "/dns/example.org/wss"])
def test_an_address_that_git_bash_took_for_a_path_is_restored(start):
    address = f"{start}/p2p/{Identity.ephemeral().peer_id}"
    changed, file = f"C:/Program Files/Git{address}", "C:/work/dns/tests/swarm.yaml"
    assert PeerConfig.from_mapping({"network.bootstrap": changed}).network.bootstrap == [address]
    parsed = parse_arguments(["init", file, "--bootstrap", changed, f"--site=a={changed}"])
    assert (parsed.file, parsed.bootstrap, parsed.site) == (file, [address], [f"a={address}"])
