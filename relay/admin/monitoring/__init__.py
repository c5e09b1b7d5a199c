"""Collects message traces, time series, recent log lines and recent rejections for operators.

message_trace              records a message's steps through one node
trace_assembly             joins the steps from several nodes
trace_access               decides who sees the arguments of privileged calls
timeseries, activity       recent rates of the process, and of single channels and queues
chart_recorder             samples the figures for the console's charts, and exchanges them
chart_archive, chart_file  keep those figures in memory, and across restarts
log_buffer, rejection_log  recent log lines and rejections
"""
