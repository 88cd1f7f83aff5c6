"""What the commands need before a run: keys, invitations, and checks of a site."""
