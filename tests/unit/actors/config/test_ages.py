"""An age at which data is deleted needs a unit, since 30 may mean days."""

from datetime import timedelta

import pytest

from coterie import Config, ConfigError, InvalidRequest, Retention
from coterie.cli.run import configuration
from coterie.node.ipc import codec
from coterie.node.ipc.launch import node_settings

UNIT = "needs a unit, such as 30d or 30s"


@pytest.mark.parametrize("setting", ["archive_keep", "retain_age"])
@pytest.mark.parametrize("age", [30, 30.0, "30", " '30' ", "3e1"])
def test_a_setting_takes_no_bare_number(monkeypatch, setting, age):
    with pytest.raises(ConfigError, match=f"{setting}=.*{UNIT}"):
        Config(node_id="n1", **{setting: age})
    with pytest.raises(ConfigError, match=UNIT):
        Config(node_id="n1").replace(**{setting: age})
    with pytest.raises(ConfigError, match=f"--{setting.replace('_', '-')}.*{UNIT}"):
        configuration({"id": "n1", "in_memory": True, setting: str(age)})
    monkeypatch.setenv(f"COTERIE_{setting.upper()}", str(age))
    with pytest.raises(ConfigError, match=f"COTERIE_{setting.upper()}.*{UNIT}"):
        Config.from_env()


@pytest.mark.parametrize("rules", ["logs: age=30", "logs: age=30 audit: age=1d", ["logs: records=1 age=30"], {"logs": {"age": 30}}])
def test_a_rule_takes_no_bare_number(rules):
    with pytest.raises(ConfigError, match=f"retain_topics.*{UNIT}"):
        Config(node_id="n1", retain_topics=rules)


@pytest.mark.parametrize("age", [30, 30.0, "30"])
def test_the_class_of_a_rule_takes_no_bare_number(age):
    with pytest.raises(InvalidRequest, match=f"age=.*{UNIT}"):
        Retention("logs", age=age)


def test_the_age_of_a_rule_travels_as_seconds():
    rule = codec.decode(codec.encode(Retention("logs", age="30s")))
    assert rule == codec.build("Retention", {"pattern": "logs", "age": 30.0})
    assert (rule.age, type(rule.age)) == (30, float)


@pytest.mark.parametrize(("age", "seconds"), [(0, 0), ("0", 0), ("30s", 30), (timedelta(days=30), 2592000), ("PT1M", 60)])
def test_zero_and_ages_with_a_unit_reach_the_node(age, seconds):
    config = Config(node_id="n1", retain_age=age, retain_topics={"logs": {"age": age}}).replace(linger=1)
    of_node = Config(**node_settings(config))
    assert (of_node.retain_age, of_node.retention_rules()) == (seconds, (Retention("logs", age=f"{seconds}s"),))
    assert Config(node_id="n1", retain_topics=config.retain_topics).retention_rules() == config.retention_rules()
