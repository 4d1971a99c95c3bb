"""Reads what the settings in `totalorder.config` come from or refer to: files, control keys and offsets."""
