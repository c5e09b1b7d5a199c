"""Backup, check, dump, repair and export of a SQLite store.

backup                         online backup and offline restore
check, repair                  find damage, and repair and compact the file
replace                        swaps in a new file, and keeps the old one
side_files, keys, revocations  check, repair and back up the files beside the store
dump                           iterates over the stored messages
records, export                read a store as backup records, and stage data for a cluster's import
"""
