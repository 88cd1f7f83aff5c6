"""``python -m testnet image``: builds the image for peers in containers."""

import sys
from argparse import Namespace

from rich.console import Console

from testnet import image
from testnet.engine import connect
from testnet.plans.description import checked_packages
from testnet.testnet_errors import DescriptionError, Unavailable


def run(arguments: Namespace) -> int:
    """Build the image, or write the build context to standard output."""
    wheelhouse = arguments.wheelhouse
    if wheelhouse is not None and not any(wheelhouse.glob("*.whl")):
        raise DescriptionError(
            f"There are no wheels in {wheelhouse}: create them with `pip wheel`."
        )
    packages = checked_packages(getattr(arguments, "packages", []))
    if arguments.action == "context":
        if packages:
            raise DescriptionError("--package adds to a finished image: use it with `image build`.")
        if sys.stdout.isatty():
            raise DescriptionError("The context is a tar file: pipe it into `docker build -`.")
        image.write_context(sys.stdout.buffer, wheelhouse=wheelhouse, cuda=arguments.cuda)
        return 0
    return _build(
        image.Recipe(arguments.base, wheelhouse, arguments.cuda, packages), yes=arguments.yes
    )


def _build(recipe: image.Recipe, *, yes: bool) -> int:
    console = Console()
    client = connect()
    try:
        found = image.find(client, cuda=recipe.cuda, packages=recipe.packages)
        if found is not None:
            console.print(f"{recipe.tag} is up to date", highlight=False)
            return 0
        if not yes and not image.confirm(console, f"Build {recipe.tag} (about a gigabyte)?"):
            raise Unavailable("Nothing was built: without a terminal, add --yes.")
        built = image.build(client, recipe, console)
    finally:
        client.close()
    console.print(f"{recipe.tag} is built: {built}", highlight=False, soft_wrap=True)
    return 0
