// SPDX-License-Identifier: GPL-2.0-only OR MIT
/*
 * Shows the alarms of a Raspberry Pi's firmware in the hardware monitor "rpi_volt":
 *
 *   in0_lcrit_alarm  1 while the voltage is too low, where node exporters and `sensors` look for it
 *   get_throttled    all alarms in hexadecimal, with the bits of `vcgencmd get_throttled`
 *
 * Each read asks the firmware. The firmware remembers the alarms since the boot, so nothing has to poll.
 *
 * A number that is written to "reboot_flags" of the platform device becomes the firmware's flags for the next
 * reboot. Bit 0 is "tryboot".
 */

#include <linux/hwmon.h>
#include <linux/module.h>
#include <linux/platform_device.h>
#include <soc/bcm2835/raspberrypi-firmware.h>

#define UNDER_VOLTAGE_NOW BIT(0)
#define RESPONSE_LENGTH_MASK GENMASK(30, 0)
/* Mainline Linux has no name for this request. */
#define TAG_SET_REBOOT_FLAGS 0x00038064

static int read_alarms(struct device *monitor, u32 *alarms)
{
	/* The value of the request selects the remembered alarms to forget: none. */
	struct {
		struct rpi_firmware_property_tag_header header;
		u32 value;
	} message = { .header = { .tag = RPI_FIRMWARE_GET_THROTTLED, .buf_size = sizeof(u32) } };
	int error = rpi_firmware_property_list(dev_get_drvdata(monitor), &message, sizeof(message));

	if (error)
		return error;
	/* A firmware that does not know the request leaves the value at 0, which would mean "no alarm". */
	if (!(message.header.req_resp_size & RESPONSE_LENGTH_MASK))
		return -ENODATA;
	*alarms = message.value;
	return 0;
}

static ssize_t get_throttled_show(struct device *monitor, struct device_attribute *attribute, char *text)
{
	u32 alarms;
	int error = read_alarms(monitor, &alarms);

	return error ? error : sysfs_emit(text, "%x\n", alarms);
}
static DEVICE_ATTR_RO(get_throttled);

static struct attribute *alarm_attrs[] = { &dev_attr_get_throttled.attr, NULL };
ATTRIBUTE_GROUPS(alarm);

static int read_voltage_alarm(struct device *monitor, enum hwmon_sensor_types type, u32 attribute, int channel,
			      long *is_active)
{
	u32 alarms;
	int error = read_alarms(monitor, &alarms);

	if (!error)
		*is_active = !!(alarms & UNDER_VOLTAGE_NOW);
	return error;
}

static umode_t attribute_mode(const void *data, enum hwmon_sensor_types type, u32 attribute, int channel)
{
	return 0444;
}

static const struct hwmon_chip_info chip = {
	.ops = &(const struct hwmon_ops){ .is_visible = attribute_mode, .read = read_voltage_alarm },
	.info = (const struct hwmon_channel_info *[]){ HWMON_CHANNEL_INFO(in, HWMON_I_LCRIT_ALARM), NULL },
};

static ssize_t reboot_flags_store(struct device *device, struct device_attribute *attribute, const char *text,
				  size_t length)
{
	u32 flags;
	int error = kstrtou32(text, 0, &flags);

	if (error)
		return error;
	error = rpi_firmware_property(dev_get_drvdata(device->parent), TAG_SET_REBOOT_FLAGS, &flags, sizeof(flags));
	if (error)
		return error;
	return length;
}
static DEVICE_ATTR_WO(reboot_flags);

static struct attribute *reboot_attrs[] = { &dev_attr_reboot_flags.attr, NULL };
ATTRIBUTE_GROUPS(reboot);

/* The driver of the firmware creates this device as its child, and removes it before it goes away. */
static int create_monitor(struct platform_device *device)
{
	struct rpi_firmware *firmware = dev_get_drvdata(device->dev.parent);

	return PTR_ERR_OR_ZERO(
		devm_hwmon_device_register_with_info(&device->dev, "rpi_volt", firmware, &chip, alarm_groups));
}

static struct platform_driver power_driver = {
	/* The name of the device. */
	.driver.name = "raspberrypi-hwmon",
	.driver.dev_groups = reboot_groups,
	.probe = create_monitor,
};
module_platform_driver(power_driver);

MODULE_ALIAS("platform:raspberrypi-hwmon");
MODULE_DESCRIPTION("Under-voltage and throttling alarms, and reboot flags of a Raspberry Pi");
MODULE_LICENSE("Dual MIT/GPL");
