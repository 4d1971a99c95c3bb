"""Support for the tests of `totalorder.Service`."""
