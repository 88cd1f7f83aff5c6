"""Shows running peers in a terminal, from their events and statistics.

The data:

event_text      descriptions of a peer's events
event_narrator  merges the events of many peers into one list of lines
peer_state      the current state of one peer
replication     which peers have which chunks of each update
swarm_state     the current state of a swarm
fleet_state     the same for a fleet, whose peers can be killed and restarted

The view:

glyphs, text_lines, graph                           characters, lines and drawings
header, peers_panel, updates_panel, curve_panel,    its parts
overlay_panel
frame                                               arranges the parts that fit
display                                             redraws it, or prints plain lines
follower                                            updates it from a run directory
result_tables                                       the tables at the end of a run

``show_progress`` of a peer, which must not import Rich:

peer_progress   what the peer waits for, and the results of its rounds
status_line     prints them in a terminal, notebook or file
"""
