"""The set-up of spark-submit's JVM. tests/integration and tests/deployment run it under the real spark-submit."""

from unittest.mock import Mock

from py4j.protocol import Py4JJavaError

from totalorder.jobs.spark.submitted import rebind_ui


def test_the_ui_moves_although_its_port_is_released_late():
    in_use = Py4JJavaError("Failed to bind", Mock(_target_id="o1"))
    connector, ui, context = Mock(), Mock(), Mock()
    connector.start.side_effect = [in_use, in_use, None]
    ui.isEmpty.return_value = False
    ui.get().serverInfo().get().server().getConnectors.return_value = [connector]
    context._jsc.sc().ui.return_value = ui

    rebind_ui(context, "127.0.0.1")

    assert [call[0] for call in connector.method_calls[-5:]] == ["setHost", "stop", "start", "start", "start"]
