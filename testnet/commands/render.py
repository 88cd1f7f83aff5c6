"""``python -m testnet render``: writes files for Docker Compose or Kubernetes."""

from argparse import Namespace
from pathlib import Path

from p2pfl_torrent.runlog.view.display import create_console
from p2pfl_torrent.system.files import write_private_file
from testnet import from_arguments
from testnet.image import Recipe
from testnet.render import compose, fleet_objects, kubernetes
from testnet.testnet_errors import DescriptionError

RENDERERS = {"compose": compose.render, "kubernetes": kubernetes.render}


def run(arguments: Namespace) -> int:
    """Write the files, and print what differs from the fleet's file."""
    fleet = from_arguments.load_fleet(arguments)
    recipe = Recipe(cuda=arguments.gpus > 0, packages=fleet.packages)
    made = fleet_objects.plan_for_engine(
        fleet,
        from_arguments.run_name(arguments, fleet),
        gpus=arguments.gpus,
        image=arguments.image or recipe.tag,
        link_image=arguments.link_image,
    )
    console = create_console()
    for name, text in RENDERERS[arguments.engine](made).items():
        # Containers read the mounted files as another user, so these must not contain a secret.
        _write(arguments.out / name, text, is_private=name not in made.files)
        console.print(arguments.out / name, markup=False, soft_wrap=True)
    if fleet.packages and not arguments.image:
        console.print(f"`{recipe.command}` builds the image", markup=False, soft_wrap=True)
    for sentence in made.plan.not_enforced:
        console.print(f"- {sentence}", markup=False, soft_wrap=True)
    return 0


def _write(path: Path, text: str, *, is_private: bool) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if is_private:
            write_private_file(path, text.encode(), overwrite=True)
        else:
            path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise DescriptionError(f"{path} cannot be written: {error.strerror}.") from error
