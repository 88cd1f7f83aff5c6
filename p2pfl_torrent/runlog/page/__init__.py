"""Writes a report on a run as one HTML page with text, plots and tables, from its run directory.

run_summary          the data of a run, limited in size
load_run             reads a run directory into a run summary
run_figures          times, bytes and shares, for a run's page and for comparisons
round_attendance     describes whose updates have counted in which rounds
slow_links           finds links that slowed down the exchange
deadline_advice      estimates the deadline that they need
link_findings        describes them
opening              the page's first sentence
highlights           describes a run in sentences
site_warnings        describes the warnings that the sites have logged
plotting             creates plots as SVG and PNG files, with matplotlib
round_plots, traffic_plots, network_plots, timeline_plot, arrival_plot   the plots
html_page            the page
"""
