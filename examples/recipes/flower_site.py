"""Another name for the adapter that runs a ClientApp of Flower. flower_app.py shows a call."""

from p2pfl_torrent.integrations.flower import run_client_app

__all__ = ["run_client_app"]
