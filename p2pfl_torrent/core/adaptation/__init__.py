"""What adapts to the links: whether to send layers or exact values, how deep, and who leads.

An update should count with its first tenth, ``USUAL_DEPTH``. It is exact if that costs little time,
or if layers would lose work for good. It is shallower if its owner is far slower than the others.
Members with faster uplinks lead more chunks.

``observations`` holds what a peer has measured. The rules turn that into choices::

    time_rules      how long exact values may take
    uplink_rules    which uplink a member reports
    downlink_rules  which downlink it reports, and whose count
    lead_rules      who leads how many chunks
    offer_rules     which layers an owner offers
    average_rules   which files a lead takes, and how deep its average is
    checker_rules   from whom a checker gets those files
    swarm_rules     how deep an update is in the mode ``swarm``

Every rule is a pure function. A ``Choice`` names the function that has made it, and the run's
report shows that name. The routes fill in the observations and carry out the choices.
"""
