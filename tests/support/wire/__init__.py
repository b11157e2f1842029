"""Inputs and peers for the codecs and the transports."""
