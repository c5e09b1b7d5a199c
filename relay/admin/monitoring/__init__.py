"""Collects message traces, time series, recent log lines and recent rejections for operators."""
