"""Messages to all peers, by GossipSub."""
