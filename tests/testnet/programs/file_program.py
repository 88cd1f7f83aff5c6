"""A user's program that prints what it finds in its folders, and may then damage all of it."""

import glob
import json
import os
import random
import shutil
import sys
from pathlib import Path


def look(top):
    files = [path for path in Path(top).rglob("*") if path.is_file()]
    return {
        "rglob": sorted(map(str, Path(top).rglob("*"))),
        "glob": sorted(glob.glob(f"{top}/**", recursive=True)),
        "walk": sorted((a, sorted(b), sorted(c)) for a, b, c in os.walk(top)),
        "walk through links": sorted(a for a, _, _ in os.walk(top, followlinks=True)),
        "scandir": sorted((each.name, each.is_dir(), each.is_file()) for each in os.scandir(top)),
        "contents": {str(path): path.resolve().read_text() for path in files},
        "status": {str(path): [path.stat().st_size, path.stat().st_mtime_ns] for path in files},
        "times of folders": {a: os.stat(a).st_mtime_ns for a, _, _ in os.walk(top) if a != top},
    }


def append(path):
    with path.open("a") as file:
        file.write("more")


def replace(path):
    path.with_suffix(".part").write_text("new")
    path.with_suffix(".part").replace(path)


def damage(top, choose):
    actions = [append, replace, os.remove, lambda path: os.truncate(path, 0), Path.touch]
    for name in sorted(glob.glob(f"{top}/**/*.png", recursive=True)):
        if os.path.exists(name):
            choose(actions)(Path(name))
    for name in sorted(glob.glob(f"{top}/folder-*"))[:2]:
        choose([shutil.rmtree, lambda name: shutil.move(name, f"{name}.old")])(name)
    Path(top, "result").write_text("new")


if __name__ == "__main__":
    seed, *outputs = sys.argv[1:]
    tops = os.environ["FOLDERS"].split()
    print(json.dumps({top: look(top) for top in tops}))
    if outputs:
        Path("database").open("r+").close()
        os.rename("small", "renamed")
        for top in (*tops, *outputs):
            damage(top, random.Random(seed).choice)
        print(Path(__file__).with_name("result").exists())
