"""What adapts to the links: whether to send layers or exact values, how deep, and who leads.

``observations`` holds what a peer has measured. ``rules`` turns that into choices, each with a
reason for the run's log. The routes fill in the former and carry out the latter.
"""
