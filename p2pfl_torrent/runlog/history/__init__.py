"""The model of a run, from which every display is drawn."""
